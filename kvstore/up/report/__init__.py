"""The report that `kvctl status` prints and the console shows. build.py derives it from the records in facts.py.

Invariant: every route, every instance and every labeled container that should be running appears in the report, as
served or with the reason why it is not. An error of the store is reported once, and never as a site's error: while the
store cannot be read or updated, this host's proxy tells which sites are served.

A *problem* makes the report fail, and a *warning* does not.
"""
