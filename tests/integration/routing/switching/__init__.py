"""Tests of `kvctl services switch`."""
