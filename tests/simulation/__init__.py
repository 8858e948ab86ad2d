"""Deterministic simulations, their checkers, and the seeded bugs that they must find."""
