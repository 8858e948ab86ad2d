"""Tunes the member's process, and integrates it with the operating system."""
