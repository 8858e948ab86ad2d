"""Many hosts: what each costs a cluster (costs.py), thousands that watch through relays (watchers.py), and thousands
that start at the same time (arrival.py)."""
