"""The only implementations of durable file replacement, in-memory files and sd_notify."""
