"""`kvctl check`."""
