"""Mutation testing: known bugs of other stores are put into the code one at a time, and the simulators must find
each, or a test where few schedules would. catalogue.py lists them, and `make verify-bugs` searches for all.
"""
