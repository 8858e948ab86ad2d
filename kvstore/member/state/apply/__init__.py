"""Applies the commands of log entries to the state."""
