"""The demo announces web servers, routes to them through proxies, kills the leader, and checks that no acknowledged
write is lost.

    python -m tools.demo [--keep] [--server PROGRAM]

scenario.py  runs the steps, and collects their results
proxies.py   starts the built-in proxy and any other installed proxies
hops.py      measures how long an instance takes to reach each proxy
load.py      generates and counts HTTP requests and writes
"""
