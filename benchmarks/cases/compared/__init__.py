"""The scenarios with which benchmarks/previous.py compares two builds."""
