"""Tests of `kvctl announce docker` with fake engines."""
