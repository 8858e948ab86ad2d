"""The case `watches`: watches during a deployment and after a restart.

`rows.py` turns the scenarios into figures. Every scenario writes with `writer.py`, watches with `watchers.py`, and
fails unless each watcher has received exactly the writes to its keys, in order.
"""
