"""Measures the way of an instance from ready to routed, hop by hop, with real servers, routers and proxies.

plan.py       which measurements are made, and how often
announcing.py ready.py dying.py crowd.py   one kind of measurement each
case.py       the benchmark suite's own case: announce to routed through the builtin proxy
testbed.py    the clusters, and the programs around them
proxies.py    how each proxy is measured; tests/support/routing/proxies.py starts it
announcers.py announces and watches with little CPU     crowd_worker.py  a process with many announcers or routers
container.py  the announced web server                  client.py        sends requests through a proxy
grpc_container.py, grpc_client.py                       the same for a gRPC service
hops.py       log lines to times (pure)                 rows.py          results and their limits (pure)
tables.py     results as tables                         pictures.py      results as diagrams
"""
