"""Corruptions of recorded histories, which the checkers of kvstore/guarantees must find, and replicas compared."""
