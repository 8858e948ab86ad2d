"""Real etcd servers and their files."""
