"""`kvctl announce`."""
