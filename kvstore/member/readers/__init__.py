"""Read processes: they answer ranges on idle cores while the member's own is busy. DESIGN.md."""
