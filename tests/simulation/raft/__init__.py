"""A deterministic simulator that runs the real raft/ code under faults: python -m tests.verification simulation."""
