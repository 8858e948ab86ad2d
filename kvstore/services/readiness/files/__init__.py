"""Announces the services defined in files, in kvstore's or Consul's format."""
