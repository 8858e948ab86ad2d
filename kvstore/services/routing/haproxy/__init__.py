"""Updates a running HAProxy through its runtime API, without a reload.

plan.py         pure: the commands that bring a backend's servers to the desired state
pool_plan.py    pure: assigns backends to services, and plans the changes to the map of routes
updater.py      drains servers and checks responses, for both kinds of configuration:
  backend.py    one backend that the user has configured (--service)
  pool.py       a pool of backends and a map of routes
runtime_api.py  sends commands to HAProxy
"""
