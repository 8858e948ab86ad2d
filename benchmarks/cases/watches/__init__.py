"""The cases `watches` and `watch-scaling`: watches during a deployment and after a restart.

`rows.py` and `scaling.py` turn the scenarios into figures. Every scenario writes with `writer.py`, watches with
`watchers.py`, and fails unless each watcher has received exactly the writes to its keys, in order.
"""
