"""The records that describe services in the store, and the rules that every reader applies to them.

instance.py            an announced instance, and its key
  access.py            its address list and passwords
  address_guard.py     verifies that its address still leads to its container
  response_headers.py  the headers that it asks the proxy to add
  condition.py         what its announcer reports about it
  instance_table.py    the instances of a service
  crash_notes.py       why a service's last command has crashed
routes.py              the hosts and paths that lead to a service
  route_rules.py       the last rules of a private route
  route_summary.py     describes a route for kvctl and the console
shares.py              traffic splits
  shifts.py            changes of a traffic split
candidates.py          which instances get a route's requests
"""
