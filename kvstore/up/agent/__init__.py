"""The agent, which keeps a host's files equal to what its cluster says. The other parts follow those files.

It shares the Docker announcer's process if there is one, to save memory. For the same reason, it imports the modules
that need the package `cryptography` only when it has to make or decrypt a key.
"""
