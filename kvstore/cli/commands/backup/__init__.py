"""`kvctl snapshot`, `kvctl archive` and `kvctl migrate`."""
