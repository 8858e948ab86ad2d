"""Stores the state: the write buffer, LMDB, and the child processes that write and check it."""
