"""Sends real traffic through ordinary events, and counts the requests that fail.

rows.py lists the events, and what each may cost. They happen on a server with containers (server.py, https.py), on
hosts with systemd (systemd.py) or in a fleet of simulated hosts (fleet.py), while visitors.py sends requests to
application.js. __main__.py runs each row in its own namespaces (one_row.py), and table.py judges and prints the
results.
"""
