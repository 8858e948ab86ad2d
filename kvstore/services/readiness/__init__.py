"""Announces instances: checks whether they are ready, and registers them in the store while they are.

kvstore/shared/instance.py describes an instance, its key and its value.

    Plan ─► Announcer ── want() ─► Registration ── hold() ─► StreamRegistration, or with etcd LeaseRegistration ─► store
              └─ keep_checking() ─► Probe

Sources of Plans
  announcer.py         one instance, with its command: `kvctl announce`
  announcer_pool.py    many instances, for the two packages below
  files/               the service files of a directory, in our format or Consul's
  docker/              the containers of a Docker engine

Health checks
  checks/              the probes, the loop that repeats them, and the decision whether an instance is ready

Registration
  registration.py      keeps an instance up to date in the store
  streamed.py          does it for kvstore
  leased.py            does it for etcd
  terms.py             what both are given
  own_address.py       finds the address of this machine
  taken_names.py       decides what to do about a name that another announcer has
  retry_backoff.py     pauses between attempts
  traefik.py           adds the keys that Traefik reads (traefik_schema.py)
  stored.py            reads and follows what is registered

The command
  process.py           starts it and reaps it
  shutdown.py          decides which signals mean to stop
  terminal.py          gives it the terminal when it needs it
  service_manager.py   tells systemd that it is ready
"""
