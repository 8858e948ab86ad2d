"""The benchmark of simulated hosts: its load generator, its events, and the measurement of ready to routed."""
