"""The Python client in applications with several processes."""
