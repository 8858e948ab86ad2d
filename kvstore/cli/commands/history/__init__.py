"""`kvctl history`, `log`, `diff` and `undo`."""
