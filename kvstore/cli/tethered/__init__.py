"""Runs a command that cannot outlive kvctl, even if kvctl is killed."""
