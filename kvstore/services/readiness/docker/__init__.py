"""Announces the containers of a Docker engine."""

ENGINE_SCHEMES = ("unix://", "tcp://", "http://", "https://", "ssh://")
