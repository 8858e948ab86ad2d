"""Announces the services that files define, in our format or Consul's."""
