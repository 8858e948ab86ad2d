"""An xDS control plane: tells Envoy and gRPC clients which instances are ready, over aggregated streams (ADS).

Resources, pure
  kinds.py         the four kinds of resources (clusters, endpoints, listeners, routes), and snapshots of them
  endpoints.py     the ClusterLoadAssignment of a service
  resources.py     its cluster, route and listeners
  catalogue.py     keeps the resources of all services, makes snapshots of them, and wakes the streams

Protocol, pure
  stream.py        which replies a client gets on one stream, and when
  subscriptions.py what a client subscribes to and was sent, in both variants of the protocol
  bootstrap.py     the bootstrap files of Envoy and gRPC clients

Input and output
  session.py       one stream
  server.py        the gRPC server
"""
