"""Differential testing: generated calls to etcd and to kvstore must have the same responses."""
