"""kvctl and the client library with real members."""
