"""Benchmarks with many hosts: the cost of each host to a cluster (costs.py), thousands of hosts that watch through
relays (watchers.py), and thousands that start at the same time (arrival.py)."""
