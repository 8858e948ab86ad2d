"""Compares the checkout with a release: its tests, its responses in seeded histories, and its CPU time."""
