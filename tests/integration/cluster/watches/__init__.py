"""Checks the watch guarantees of a real member and of the gRPC proxy."""
