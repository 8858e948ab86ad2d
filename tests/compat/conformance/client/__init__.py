"""The Python client behaves the same with etcd and kvstore."""
