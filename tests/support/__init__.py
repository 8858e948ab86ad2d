"""What tests share.

programs.py   starts programs, and finds those that are installed      waiting.py   waits for a condition
members.py    members of kvstore or etcd, alone or as a cluster        calls.py     gRPC calls to one of them
"""
