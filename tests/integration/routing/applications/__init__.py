"""Real web servers with their default settings, behind an announcer and the built-in proxy."""
