"""Real clusters under real faults: see docs/explanation/verification.md, and `python -m tests.system.chaos --help`."""
