"""Announces the containers of a Docker engine."""
