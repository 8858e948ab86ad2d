"""Mutation testing: known bugs of other stores are injected into the code one at a time. A simulator must detect each
bug, or a named test if few schedules would trigger it. catalogue.py lists the bugs, and `make verify-bugs` searches for
all of them.
"""
