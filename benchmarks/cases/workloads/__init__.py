"""Benchmarks of real workloads: Kubernetes, large values and maintenance."""
