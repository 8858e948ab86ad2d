"""A member's configuration (flags, environment variables and files), its data directory and its IDs."""
