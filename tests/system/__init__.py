"""Tests that need root, a container engine, systemd or a package index."""
