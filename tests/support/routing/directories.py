"""Passes instances directly to a router's components, for tests that have no store."""

from kvstore.services.routing.directory import Directory


def set_instances(consumer, instances, service="web"):
    """Passes the instances to `consumer`, an updater or a catalogue, as `kvctl route --service` does."""
    consumer.update(Directory({service: instances} if instances else {}, is_restricted=True), {service})
