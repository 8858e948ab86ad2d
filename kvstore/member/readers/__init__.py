"""Only the entry point of the former read processes remains."""
