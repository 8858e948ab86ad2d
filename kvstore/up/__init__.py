"""The implementation of `kvctl up`, which supervises a member, the Docker announcer and the built-in proxy.

These child processes, and the one-time setup of a new cluster, are called *parts*. The command prepares the host's
directory, ports and parts (directory, ports, parts, confinement), and then replaces itself with the supervisor
(supervisor, decisions, plan, output, status). The supervisor stays in memory, so its modules import little.
"""
