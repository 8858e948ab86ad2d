"""Runs the built-in proxy as a whole: its configuration, the order of its start and stop, and its health."""
