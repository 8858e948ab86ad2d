"""Feeds instances to the parts of a router without a store."""

from kvstore.services.routing.directory import Directory


def set_instances(consumer, instances, service="web"):
    """Updates an updater or a catalogue as `kvctl route --service` does."""
    consumer.update(Directory({service: instances} if instances else {}, is_restricted=True), {service})
