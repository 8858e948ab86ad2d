"""Benchmarks of fleets: hundreds of real hosts (joining.py), and a thousand simulated ones (simulated/)."""
