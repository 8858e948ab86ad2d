"""Sends the client's RPCs, and handles endpoint selection, authentication tokens and retries."""
