"""Real proxies and instances, for tests and benchmarks of routing."""
