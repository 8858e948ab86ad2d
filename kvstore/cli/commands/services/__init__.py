"""`kvctl services` and `kvctl drain`."""
