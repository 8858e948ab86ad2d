"""Sends traffic through every proxy during generated deployments, and compares the responses with a model."""
