"""Health checks, which decide whether an instance is ready."""
