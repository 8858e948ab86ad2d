"""Saves hourly snapshots on a member host.

The agent's task in schedule.py runs __main__.py as a child process, so that neither a slow disk nor a dead mount delays
the announcer. retention.py decides what is kept. The files are the only stored state.
"""
