"""The instances of one service, built from a list of its keys and the watch events after it. Pure: `now` is passed in.

Mass loss. When the last instances, two or more, vanish in the same step, they are rarely all dead: the store may have
been restored from an old backup, its leases may have been lost, or a user deleted the prefix. They are then kept for
keep_s seconds, as Eureka does in its self-preservation mode. Each one that is announced again replaces its kept entry.
A step is one batch of watch events, or a list taken because the watch could not be resumed.

Instances that vanish in separate steps are dropped immediately, and so is a single last one. An instance that was set
to draining or failed has not vanished, and neither has one that asked to be withdrawn. If the store is known to have
been replaced or restored, an instance's absence says nothing about its health, so every vanished instance is kept.

Hints. An announcement or withdrawal counts as soon as a member has received it (kvstore/member/api/services/hints.py),
until a later event for its key confirms or replaces it, and for HINT_TTL_S at most.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from kvstore.shared.instance import Instance, InvalidInstance, State, decode
from kvstore.shared.instance_table import InstanceTable, Item
from kvstore.shared.shares import Share, weighted

DEFAULT_KEEP_S = 10.0
MASS_LOSS_MIN = 2
HINT_TTL_S = 1.0


class Hinted(NamedTuple):
    instance: Instance | None  # the announced instance, or None for a withdrawal
    revision: int  # the store's revision when it sent the hint
    expires_at: float


@dataclass(slots=True)
class View:
    """The known instances of one service. A hint takes precedence over the stored instance and the kept one.

    Invariant: no key is both in _stored and in _kept.
    """

    keep_s: float = DEFAULT_KEEP_S
    revision: int = 0  # the revision of the last list or batch that was applied; 0 before the first list
    _stored: InstanceTable = field(default_factory=InstanceTable)
    _kept: dict[bytes, Instance] = field(default_factory=dict)  # vanished in a mass loss
    _kept_until: float = 0.0
    _hinted: dict[bytes, Hinted] = field(default_factory=dict)

    def serving(self) -> Sequence[Instance]:
        """Returns the instances that are ready or draining, ordered by id, so that all routers have the same order."""
        instances = [instance for instance in self._instances() if instance.is_serving]
        return weighted(sorted(instances, key=lambda instance: instance.id), self.share)

    @property
    def share(self) -> Share | None:
        """The traffic split that determines the weights, or None if the announced weights apply."""
        return next(iter(self._stored.shares.values()), None)

    def _instances(self) -> Iterator[Instance]:
        hinted, drained = self._hinted, self._stored.drained
        for known in (self._stored, self._kept.items()):
            for key, instance in known:
                if key not in hinted:
                    yield instance
        for key, hint in hinted.items():
            if (announced := hint.instance) is not None:
                is_draining = announced.is_ready and key in drained
                yield replace(announced, state=State.DRAINING) if is_draining else announced

    @property
    def invalid(self) -> dict[bytes, str]:
        """Keys whose value cannot be read, with the reason."""
        return self._stored.invalid

    @property
    def is_empty(self) -> bool:
        """Whether the view holds no key, kept instance or hint."""
        return self._stored.is_empty and not self._kept and not self._hinted

    @property
    def kept_count(self) -> int:
        """How many instances are only in serving() because they vanished in a mass loss."""
        return len(self._kept)

    @property
    def next_deadline(self) -> float | None:
        """When to call expire(); None if nothing will expire."""
        deadlines = [hint.expires_at for hint in self._hinted.values()]
        return min([self._kept_until, *deadlines] if self._kept else deadlines, default=None)

    def load(self, items: Iterable[Item], revision: int, now: float, *, is_replaced: bool = False) -> None:
        """Replaces the stored instances by a list of all keys at this revision. `is_replaced` means that the list comes
        from a store with another history."""
        before = {key: instance for key, instance in self._stored if instance.is_ready}
        listed = list(items)
        self._hinted = {key: hint for key, hint in self._hinted.items() if hint.revision >= revision}
        self._stored.replace(listed)
        self._keep_after_mass_loss(before, listed, now, is_replaced=is_replaced)
        self.revision = revision

    def apply(self, items: Iterable[Item], revision: int, now: float) -> None:
        """Applies the changes up to this revision, oldest first. Ignores a batch that has been applied already."""
        if revision <= self.revision:
            return
        changes = list(items)
        previous = {item.key: self._stored.get(item.key) for item in changes}  # no others can vanish
        before = {
            key: instance for key, instance in previous.items() if instance is not None and instance.is_ready
        }
        for item in changes:
            hint = self._hinted.get(item.key)
            if hint is not None and hint.revision < revision:
                del self._hinted[item.key]
                if hint.instance is None:
                    before.pop(item.key, None)  # it asked to be withdrawn, so it has not vanished
        self._stored.apply(changes)
        self._keep_after_mass_loss(before, changes, now)
        self.revision = revision

    def add_hint(self, item: Item, revision: int, now: float) -> None:
        """Applies a hint that the store sent at this revision. Ignores one that is older than the last event, because
        that event may already be its outcome."""
        if revision < self.revision:
            return
        instance = None
        if item.value is not None:
            try:
                instance = decode(item.key, item.value)
            except InvalidInstance:
                return  # reported when the event comes
        self._hinted[item.key] = Hinted(instance, revision, now + HINT_TTL_S)

    def remove_hint(self, key: bytes) -> None:
        """Removes a hint because the store has rejected the hinted change."""
        self._hinted.pop(key, None)

    def expire(self, now: float) -> None:
        """Drops kept instances and hints whose time is over."""
        if self._kept and now >= self._kept_until:
            self._kept.clear()
        if self._hinted:
            self._hinted = {key: hint for key, hint in self._hinted.items() if now < hint.expires_at}

    def _keep_after_mass_loss(
        self, before: dict[bytes, Instance], step: Iterable[Item], now: float, *, is_replaced: bool = False
    ) -> None:
        """Keeps the vanished instances if this step was a mass loss. `before` holds the instances that were ready
        before the step, except those that asked to be withdrawn."""
        for item in step:
            if item.value is not None:
                self._kept.pop(item.key, None)
        stored = self._stored
        vanished = {key: instance for key, instance in before.items() if key not in stored}
        if not vanished or self.keep_s <= 0:
            return
        if is_replaced or (len(vanished) >= MASS_LOSS_MIN and not any(other.is_ready for _, other in stored)):
            self._kept.update(vanished)
            self._kept_until = now + self.keep_s
