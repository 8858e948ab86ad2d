"""The implementation of `kvctl up`, which supervises a member, the Docker announcer and the built-in proxy.

These child processes, the agent and the one-time setup of a new cluster are called *parts*. The command prepares the
host's directory and ports (directory, layout, managed/, ports), and then replaces itself with the supervisor
(supervisor, decisions, planner, parts, plan, confinement, output, status). The supervisor stays in memory, so its
modules import little. The agent (agent/) writes what the cluster says into the directory, and the supervisor restarts
the parts that a change affects.
"""
