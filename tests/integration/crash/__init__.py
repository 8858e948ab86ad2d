"""Crash tests of the write-ahead log: a power failure at every step of a run, with any part of what was not
synced. And real members on disks that fail."""
