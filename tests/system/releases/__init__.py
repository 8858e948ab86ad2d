"""`kvctl deploy` with real Docker engines, Compose and SSH."""
