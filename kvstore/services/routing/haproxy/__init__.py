"""Updates a running HAProxy through its runtime API, without a reload.

One service
  plan.py         pure: the commands that bring a backend's servers to the desired state
  backend.py      keeps one backend up to date

All services
  pool_plan.py    pure: assigns backends to services, and plans the changes to the map of routes
  pool.py         keeps the pool of backends and the map up to date

Both
  runtime_api.py  sends commands to HAProxy
"""
