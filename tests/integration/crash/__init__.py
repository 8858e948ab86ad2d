"""Crash tests: power failures at every step of the write-ahead log, and real members with disk errors or bit flips."""
