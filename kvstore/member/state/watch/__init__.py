"""Delivers events to watchers."""
