"""The implementation of `kvctl up`, which supervises a member, the Docker announcer and the built-in proxy.

These child processes, the agent and the one-time setup of a new cluster are called *parts*. DESIGN.md describes the
modules, the kinds of host and the path of a join.
"""
