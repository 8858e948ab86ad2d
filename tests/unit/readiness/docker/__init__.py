"""Unit tests of the announcer for Docker and Podman containers."""
