"""A deterministic simulator of whole members, from the disk to the services: see DESIGN.md."""
