"""Decides whether other instances can take the requests of an overdue instance. Pure, and used only on the leader.

An instance's *role* is whatever decides which requests it gets. Its *replacements* are the instances of its service
that have the same role and renew on time. Roles are read only during a mass silence, and never for a renewal.
"""

from collections.abc import Callable, Hashable, Iterable
from typing import Final

from kvstore.catalog import instance
from kvstore.hosts.records import STATUSES

INSTANCES_PER_REPLACEMENT: Final = 6
"""A service needs one replacement for this many instances. If the other instances are only cut off from the store, the
replacements get up to this many times their usual load."""
STATUS_ROOT: Final = STATUSES.encode()
_ROOT: Final = instance.ROOT.encode()
_SLASHES_PER_KEY: Final = _ROOT.count(b"/") + 1

RoleOf = Callable[[bytes], Hashable]
"""Returns the role of the instance with the given key, or None if the instance gets no requests."""


def no_role(key: bytes) -> Hashable:
    """Returns None for every key, so that no instance has replacements."""
    return None


def instance_key(keys: Iterable[bytes]) -> bytes:
    """Returns the key of an instance or of a host's status among the keys of its lease, or b"" if there is none. The
    lease may also have the instance's drain key."""
    for key in keys:
        if (key.startswith(_ROOT) and key.count(b"/") == _SLASHES_PER_KEY) or key.startswith(STATUS_ROOT):
            return key
    return b""


def _service_of(key: bytes) -> bytes:
    return key.rpartition(b"/")[0]


class Replacements:
    """Groups the announced instances by service, and counts the instances of each role that renew on time."""

    def __init__(self, role_of: RoleOf) -> None:
        self._role_of = role_of
        self._keys: dict[int, bytes] = {}  # by lease ID
        self._services: dict[bytes, dict[int, bytes]] = {}  # the same keys, grouped by service
        self._counts: dict[bytes, dict[Hashable, int]] = {}  # by service and role

    def add(self, lease_id: int, key: bytes) -> None:
        """Records the key of a lease's instance. With an empty key, the lease belongs to no service."""
        self.remove(lease_id)
        if key:
            self._keys[lease_id] = key
            self._services.setdefault(_service_of(key), {})[lease_id] = key

    def remove(self, lease_id: int) -> None:
        key = self._keys.pop(lease_id, None)
        if key is not None:
            service = _service_of(key)
            del self._services[service][lease_id]
            if not self._services[service]:
                del self._services[service]

    def discard_counts(self) -> None:
        """Makes are_enough() count again. Between two calls, it counts each service at most once."""
        self._counts.clear()

    def are_enough(self, lease_id: int, is_on_time: Callable[[int], bool]) -> bool:
        """Returns whether the lease's instance has enough replacements. `is_on_time` takes a lease ID."""
        key = self._keys.get(lease_id)
        if key is None:
            return False
        service = _service_of(key)
        keys = self._services[service]
        counts = self._counts.get(service)
        if counts is None:
            counts = self._counts[service] = self._count_roles(keys, is_on_time)
        return bool(counts) and counts.get(self._role_of(key), 0) * INSTANCES_PER_REPLACEMENT >= len(keys)

    def _count_roles(self, keys: dict[int, bytes], is_on_time: Callable[[int], bool]) -> dict[Hashable, int]:
        counts: dict[Hashable, int] = {}
        for lease_id, key in keys.items():
            role = self._role_of(key) if is_on_time(lease_id) else None
            if role is not None:
                counts[role] = counts.get(role, 0) + 1
        return counts
