"""Tests that start real members and other programs on loopback."""
