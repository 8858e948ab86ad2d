"""Keeps the entry point of the read processes that older versions used, for upgrades."""
