"""Runs the existing tests with the newest programs of Debian sid, Debian experimental and conda-forge."""
