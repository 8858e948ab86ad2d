"""Connections between members, which carry Raft messages, peer requests and snapshots."""
