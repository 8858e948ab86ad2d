"""Real clusters under real faults: see docs/verification.md, and `python -m tests.system.chaos --help`."""
