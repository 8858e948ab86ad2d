"""Sends traffic to the ready instances of a service, through one of several kinds of proxies.

The set of instances
  view.py              pure: builds the set from a list and the watch events after it
  prefix_follower.py   lists and watches a prefix, and recovers from outages and restores
  instance_watcher.py  follows one service and passes every new set to an Update function
  directory.py         follows all services and their routes
  hints.py             receives announcements that are not in the store's log yet
  proxy_updater.py     the Update type, and the base class for updaters of external proxies
  host_names.py        resolves host names, for proxies that accept only IP addresses

Proxies
  builtin/             the built-in HTTP proxy; proxy.py handles requests
  haproxy/             HAProxy, through its runtime API
  caddy.py             Caddy, through its admin API
    caddy_lookups.py   answers the DNS lookups of a Caddy with dynamic upstreams
  template.py          any proxy with a configuration file, such as nginx
    template_directory.py  the variables for all services and routes
  dns_server.py        the sockets of a DNS server
    dns_zone.py        pure: builds its responses
    dns_directory.py   the zone of all services
  traefik.py           Traefik, through the keys that it reads from the store
    traefik_plan.py    pure: derives those keys
  xds/                 a control plane for Envoy and gRPC clients
"""
