"""Migrations from etcd to kvstore, and back."""
