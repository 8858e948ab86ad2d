"""Tests the records, the renewal schedule and the selection of site certificates."""
