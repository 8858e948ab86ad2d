"""Holds requests during a *gap*: the short time after a route has lost its last usable instance.

states.py    the states of a route, and the decision to forward, hold or reject a request
listed.py    derives the states of a service's routes from its instances
moved.py     the routes that have lost or changed their owner
requests.py  the requests that are waiting

Times are values of time.monotonic().
"""
