"""Connections to members: dialing, HTTP/2 and gRPC streams."""
