"""The gRPC services: etcd's and our own."""
