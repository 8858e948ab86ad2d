"""Runs the simplest commands, without TLS or a login, and without loading protobuf or the client."""
