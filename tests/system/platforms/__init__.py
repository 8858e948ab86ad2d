"""Tests on hosts that differ from a developer's, such as hosts that have only IPv6."""
