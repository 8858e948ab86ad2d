"""Tests that the checkers of kvstore/guarantees detect corrupted histories, and helpers that compare replicas."""
