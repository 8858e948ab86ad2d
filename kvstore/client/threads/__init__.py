"""Runs the asyncio client for blocking callers, across threads, forks and greenlets."""
