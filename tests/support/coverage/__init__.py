"""The parts of `make coverage` that coverage.py does not provide."""
