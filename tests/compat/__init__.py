"""Compatibility with etcd, with the programs that use it, and with our own releases."""
