"""Holds requests during a *gap*: the short time after a route has lost its last usable instance. Start with
resolver.py. Times are values of time.monotonic()."""
