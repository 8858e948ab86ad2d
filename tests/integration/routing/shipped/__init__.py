"""Tests of the proxy configurations and the demo that the project ships."""
