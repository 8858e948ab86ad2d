"""Holds requests during a *gap*: the short time after a route has lost its last usable instance.

states.py    the states of a route, and the decision to forward, hold or reject a request
moved.py     the routes that have lost or changed their owner
requests.py  the requests that are waiting

../listings.py derives a route's state from its owner's instances. Times are values of time.monotonic().
"""
