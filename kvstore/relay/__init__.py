"""The gRPC proxy, `kvstore grpc-proxy`. Like etcd's proxy, it reduces the load on the members by serving many clients
while acting as a single client of the cluster. The code calls the gRPC proxy the *relay*.

client ─► wire ─► watch_streams.py ─► client_watch.py ─► source_pool.py ─► watch_source.py, one for each range
              ├─► range_reads.py   ─► cache of a watched range, for serializable reads
              ├─► lease_renewals.py ─► one stream for the lease renewals of all clients
              ├─► hints.py         ─► one stream of hints for each range
              └─► forwarding.py    ─► all other RPCs
"""
