"""Copies keys between running clusters, for `kvctl migrate` and `kvctl make-mirror`.

live.py              copies, follows and compares
live_auth.py         copies and compares users and roles
live_leases.py       keeps the copied leases alive
live_successor.py    verifies that the source would forward its clients to the target
migration_stores.py  sends the requests to the source and the target
journal.py           records the progress in a file
mirror.py            continuously copies a prefix
"""
