"""A table of the stored instances by key, with drains applied, and the traffic splits of their services. Pure.

Each instance has its own key (instance.py). `kvctl drain` writes a separate key under the instance's key, so that
announcing the instance again does not undo the drain. The drain lasts until `kvctl drain --undo`, even if the instance
is deregistered.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from kvstore.catalog.instance import Instance, State, decode, drained_key, example_for
from kvstore.catalog.shares import TrafficSplit, decode_share, sharing_service


def with_example(key: bytes, reason: str) -> str:
    """Adds a valid example to the reason why an instance's value is invalid, which names only the first problem."""
    if sharing_service(key) is not None:
        return reason
    valid_key, value = example_for(key)
    other_key = "" if valid_key.encode() == key else f"a key such as {valid_key} and "
    return f"{reason}; expected {other_key}a value such as '{value}'"


@dataclass(frozen=True, slots=True)
class Item:
    """A stored key with its value, or a change to a key."""

    key: bytes
    value: bytes | None  # None: the key was deleted


@dataclass(slots=True)
class InstanceTable:
    """An in-memory copy of the service keys. No key is in both `_instances` and `invalid`, and `drained` may contain
    keys that are in neither."""

    # Instances whose value cannot be read, with the reason.
    invalid: dict[bytes, str] = field(default_factory=dict)
    # Keys of the instances that `kvctl drain` was called for.
    drained: set[bytes] = field(default_factory=set)
    shares: dict[str, TrafficSplit] = field(default_factory=dict)  # the traffic splits, by service
    _instances: dict[bytes, Instance] = field(default_factory=dict)

    def apply(self, items: Iterable[Item]) -> None:
        """Applies changes, oldest first."""
        for item in items:
            key = drained_key(item.key)
            if key is not None:
                (self.drained.discard if item.value is None else self.drained.add)(key)
                continue
            self._instances.pop(item.key, None)
            self.invalid.pop(item.key, None)
            service = sharing_service(item.key)
            if service is not None:
                self.shares.pop(service, None)
            if item.value is None:
                continue
            try:
                if service is not None:
                    self.shares[service] = decode_share(item.value)
                else:
                    self._instances[item.key] = decode(item.key, item.value)
            except ValueError as error:
                self.invalid[item.key] = str(error)

    def replace(self, items: Iterable[Item]) -> None:
        """Replaces the contents with a complete list of keys."""
        self.invalid.clear()
        self.drained.clear()
        self.shares.clear()
        self._instances.clear()
        self.apply(items)

    @property
    def is_empty(self) -> bool:
        return not (self._instances or self.invalid or self.drained or self.shares)

    def __contains__(self, key: bytes) -> bool:
        return key in self._instances

    def __iter__(self) -> Iterator[tuple[bytes, Instance]]:
        """Yields (key, instance). A ready instance that is drained has the state draining."""
        if not self.drained:
            yield from self._instances.items()
            return
        for key, instance in self._instances.items():
            yield key, self._with_drain(key, instance)

    def by_service(self) -> dict[str, list[Instance]]:
        """Returns the instances of each service, with their drains applied."""
        services: dict[str, list[Instance]] = {}
        for _, instance in self:
            services.setdefault(instance.service, []).append(instance)
        return services

    def get(self, key: bytes) -> Instance | None:
        """Returns the instance with this key, with its drain applied, or None."""
        instance = self._instances.get(key)
        return None if instance is None else self._with_drain(key, instance)

    def _with_drain(self, key: bytes, instance: Instance) -> Instance:
        is_draining = instance.is_ready and key in self.drained
        return replace(instance, state=State.DRAINING) if is_draining else instance

    @property
    def absent(self) -> list[bytes]:
        """The sorted keys of the instances that are drained but not currently announced."""
        return sorted(self.drained - self._instances.keys() - self.invalid.keys())
