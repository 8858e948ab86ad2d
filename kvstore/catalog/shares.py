"""Traffic splits: the percentage of a service's requests that goes to instances with one tag, such as a canary. Pure.

Key:    /kvstore/services/SERVICE/.share
Value:  {"version":1,"tag":"v2","percent":10.0,"since":"2026-01-31T12:00:00.000Z"}

`kvctl services shift` writes the key. Instances without the tag get the remaining requests. The tagged and the untagged
instances are the two *sides* of the split. While only one side has a ready instance, that side gets all requests. Every
router derives the same weights from the key, so changing the split takes a single write.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from kvstore.catalog.instance import MAX_WEIGHT, ROOT, VERSION, Instance, format_time, prefix

_KEY_NAME = b".share"  # no instance's name begins with a dot


@dataclass(frozen=True, slots=True)
class TrafficSplit:
    """A traffic split, which sends `percent` of the requests to the instances that have `tag`."""

    tag: str
    percent: float  # 0 to 100

    def __str__(self) -> str:
        return f"{self.percent:g}% for instances with the tag {self.tag}"


def share_key(service: str) -> bytes:
    return prefix(service) + _KEY_NAME


def sharing_service(key: bytes) -> str | None:
    """Returns the service whose traffic split is stored in this key, or None for any other key."""
    service, _, name = key.decode(errors="replace").removeprefix(ROOT).partition("/")
    return service if name.encode() == _KEY_NAME else None


def encode_share(share: TrafficSplit, now_ms: int) -> bytes:
    record = {"version": VERSION, "tag": share.tag, "percent": share.percent, "since": format_time(now_ms)}
    return json.dumps(record, separators=(",", ":"), ensure_ascii=False).encode()


def decode_share(value: bytes) -> TrafficSplit:
    """Parses a stored traffic split. Raises ValueError if the value is invalid."""
    try:
        record = json.loads(value)
        share = TrafficSplit(str(record["tag"]), float(record["percent"]))
        share.tag.encode()  # JSON can hold half of a surrogate pair, which cannot be printed.
    except ValueError, TypeError, LookupError, RecursionError, OverflowError:
        raise ValueError("not a traffic split: expected a tag and a percentage") from None
    if not 0 <= share.percent <= 100:
        raise ValueError(f"{share.percent} is not a percentage")
    return share


def has_share(instance: Instance, split: TrafficSplit | None) -> bool:
    """Returns whether an instance's weight and its side of the split are both above 0. A ready instance with a share
    serves; one without a share that is still usable is a standby."""
    if split is None or not instance.weight:
        return instance.weight > 0
    return split.percent > 0 if split.tag in instance.tags else split.percent < 100


def parts(instances: Iterable[Instance], share: TrafficSplit | None) -> dict[bytes, float]:
    """Returns the fraction of the service's requests that each instance gets, by key. The fractions add up to 1 unless
    no instance is ready.

    If every zone has instances on both sides of the split, the split also holds within each zone. This is needed for
    routers that prefer their own zone.
    """
    ready = [instance for instance in instances if instance.is_usable]
    total = sum(instance.weight for instance in ready)
    fractions = {instance.key: instance.weight / total for instance in ready}
    if share is None:
        return fractions
    sides = [
        [instance for instance in ready if (share.tag in instance.tags) is has_tag]
        for has_tag in (True, False)
    ]
    if not all(sides):
        return fractions
    tagged_zones, untagged_zones = [{instance.zone for instance in side} for side in sides]
    by_zone = tagged_zones == untagged_zones
    for zone in tagged_zones if by_zone else ("",):
        zone_sides = [
            [instance for instance in side if instance.zone == zone or not by_zone] for side in sides
        ]
        zone_fraction = sum(fractions[instance.key] for side in zone_sides for instance in side)
        for side, percent in zip(zone_sides, (share.percent, 100 - share.percent), strict=True):
            weight = sum(instance.weight for instance in side)
            fractions |= {
                instance.key: zone_fraction * percent / 100 * instance.weight / weight for instance in side
            }
    return fractions


def weighted(instances: Sequence[Instance], share: TrafficSplit | None) -> Sequence[Instance]:
    """Returns the instances with their weights adjusted to implement the traffic split."""
    if share is None or not (fractions := parts(instances, share)):
        return instances
    scale = MAX_WEIGHT / max(fractions.values())
    weights: dict[bytes, int] = {}
    for has_tag, percent in ((True, share.percent), (False, 100 - share.percent)):
        # Carry the rounding error over to the next instance, so that many small weights add up correctly. A side with a
        # nonzero percentage is never rounded down to zero.
        carry = 0.0
        side = [
            instance.key
            for instance in instances
            if instance.key in fractions and (share.tag in instance.tags) is has_tag
        ]
        for key in side:
            exact = fractions[key] * scale + carry
            weights[key] = round(exact)
            carry = exact - weights[key]
        if side and percent and not any(weights[key] for key in side):
            weights[side[0]] = 1
    return [_with_weight(one, weights[key]) if (key := one.key) in weights else one for one in instances]


@lru_cache(maxsize=8192)
def _with_weight(instance: Instance, weight: int) -> Instance:
    """Returns a copy with another weight. Copies are reused, because routers skip the objects that they have seen."""
    return replace(instance, weight=weight)
