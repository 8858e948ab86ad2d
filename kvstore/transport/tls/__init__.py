"""TLS for clients and peers: etcd's flags, contexts that are reloaded when their files change, and handshakes."""
