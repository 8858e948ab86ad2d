"""Starts programs and clusters for the tests, the benchmarks and the demo.

programs.py      locates programs, and names the package of a missing one
process.py       runs a process whose output goes to a log file, with a synchronous and an asyncio interface
cluster.py       runs members of kvstore or etcd, alone or as a cluster
calls.py         sends gRPC requests to one member
routing.py       runs announcers and routers for one service
proxies.py       runs each supported proxy with the configuration that the manual gives
hosts.py         simulates hosts with network namespaces
certificates.py  issues TLS certificates
ports.py         allocates free ports
waiting.py       waits for a condition
"""
