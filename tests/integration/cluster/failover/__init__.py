"""Failures of one member, with and without the gRPC proxy."""
