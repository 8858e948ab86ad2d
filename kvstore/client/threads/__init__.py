"""Support for the ways in which Python programs run: threads, tasks, greenlets, forks and cancellation."""
