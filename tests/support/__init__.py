"""Code that several test modules share. Programs and clusters are started with tools/launcher/.

fixtures/   fakes and builders for unit tests
etcd/       real etcd servers, their snapshots and migrations
routing/    backends, clients and sites for proxy tests
pages.py    runs the examples in the manual
depth.py    scales the number of generated cases
"""
