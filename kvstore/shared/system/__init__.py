"""The only implementations of durable file replacement, in-memory files, listening sockets and sd_notify."""
