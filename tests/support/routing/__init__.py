"""Backends, clients and sites for routing tests."""
