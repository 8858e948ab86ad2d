"""The built-in HTTP proxy."""
