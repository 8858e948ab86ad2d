"""Tests with a real Docker engine, which they start as root. `make verify-containers` runs them, and takes minutes."""
