"""The real hosts of joining.py: their processes, their cluster, the visitors of their sites, and the events."""
