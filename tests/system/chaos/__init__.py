"""Injects faults into real clusters. See docs/development/fault-tests.md and `python -m tests.system.chaos --help`."""
