"""Generates the requests of a Kubernetes control plane from a seed. Pure.

The counts and sizes are from a recording of 135 s between the API server of Kubernetes 1.34.3 and one member, while 500
pods were created, rolled and deleted. The API server sends no Put, DeleteRange or LeaseKeepAlive: every write is a Txn
that compares the mod revision of its one key. When a Txn was sent, 3 requests were in flight at the median, 13 at the
90th percentile and 55 at most.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, auto
from random import Random
from typing import NamedTuple


class Verb(Enum):
    CREATE = auto()
    UPDATE = auto()
    DELETE = auto()
    STALE_UPDATE = auto()
    STALE_DELETE = auto()
    GET = auto()
    GET_MISSING = auto()
    PROGRESS = auto()
    LIST = auto()
    GRANT = auto()
    STATUS = auto()
    COMPACT = auto()


class Kind(NamedTuple):
    """A kind of object. `puts` is the recorded number of puts, and `creates` estimates how many of them created a key.
    `sizes` has the median, the 90th percentile and the maximum of the value size, in bytes."""

    puts: int
    creates: int
    sizes: tuple[int, int, int]


EVENTS, PODS = "events", "pods"
KINDS = {
    PODS: Kind(3250, 850, (4085, 4101, 4106)),
    EVENTS: Kind(2330, 1880, (591, 605, 660)),
    "endpointslices": Kind(552, 25, (3098, 4723, 6340)),
    "services": Kind(520, 45, (2013, 3223, 4607)),
    "replicasets": Kind(446, 20, (3310, 3315, 3315)),
    "deployments": Kind(417, 10, (3387, 3418, 3422)),
    "leases": Kind(285, 20, (302, 424, 594)),
    "secrets": Kind(105, 100, (48_211, 104_211, 116_211)),
    "clusterroles": Kind(74, 70, (675, 1768, 3706)),
    "clusterrolebindings": Kind(49, 49, (670, 705, 733)),
    "serviceaccounts": Kind(44, 44, (127, 138, 148)),
    "minions": Kind(43, 10, (5083, 5262, 5264)),
    "configmaps": Kind(2, 1, (860_000, 860_000, 860_000)),  # stands for the largest recorded requests
}
WATCHED = (*(kind for kind in KINDS if kind != EVENTS), *(f"idle{number:02}" for number in range(99)))
"""The API server had 111 watches, each on a dedicated connection. Most kinds were idle, and events have no watch."""
MIX = {
    **{(Verb.CREATE, name): kind.creates for name, kind in KINDS.items()},
    **{(Verb.UPDATE, name): kind.puts - kind.creates for name, kind in KINDS.items()},
    (Verb.DELETE, PODS): 768,
    (Verb.DELETE, "secrets"): 60,
    (Verb.DELETE, "services"): 25,
    (Verb.DELETE, "endpointslices"): 15,
    (Verb.STALE_DELETE, PODS): 366,
    (Verb.STALE_UPDATE, "minions"): 9,
    # The recording has only the total of 3,161 gets and their response sizes: 710 bytes at the median.
    (Verb.GET, PODS): 1400,
    (Verb.GET, EVENTS): 460,
    (Verb.GET, "leases"): 300,
    (Verb.GET, "serviceaccounts"): 700,
    (Verb.GET, "configmaps"): 1,
    (Verb.GET_MISSING, "services"): 300,
    (Verb.PROGRESS, PODS): 247,
    (Verb.LIST, "idle00"): 63,
    (Verb.LIST, "leases"): 17,
    (Verb.LIST, PODS): 12,
    (Verb.GRANT, EVENTS): 37,
    (Verb.STATUS, PODS): 7,
}
"""The number of requests, by verb and kind. The totals per verb are recorded; their split by kind is an estimate."""
RECORDED_REQUESTS = sum(MIX.values())
COMPACTIONS = 3
SERIAL = (Verb.LIST, Verb.GRANT, Verb.STATUS, Verb.COMPACT)
"""These requests are sent while no other is in flight, so that their responses are predictable."""
CONCURRENCY = (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 4, 4, 5, 6, 7, 9, 11, 13, 20, 55)
"""The numbers of requests in flight, which successive waves cycle through. They match the recorded percentiles."""
WAVE_REQUESTS = 64


class Request(NamedTuple):
    verb: Verb
    kind: str
    key: bytes = b""
    value_bytes: int = 0


class Wave(NamedTuple):
    """Requests that are sent in order, with `concurrency` of them in flight. Requests for one key do not overlap."""

    concurrency: int
    requests: list[Request]


def prefix_of(kind: str) -> bytes:
    return f"/registry/{kind}/".encode()


def generate(seed: int, count: int = RECORDED_REQUESTS) -> Iterator[Wave]:
    """Yields waves with about `count` requests in total. They are valid for a store that is initially empty."""
    random = Random(seed)
    objects = _Objects(random)
    deck = _deck(MIX, count, random)
    for number in range(COMPACTIONS, 0, -1):
        deck.insert(len(deck) * number // (COMPACTIONS + 1), (Verb.COMPACT, PODS))
    yield Wave(1, [Request(Verb.GRANT, EVENTS)])
    for number, start in enumerate(range(0, len(deck), WAVE_REQUESTS)):
        cards = deck[start : start + WAVE_REQUESTS]
        if serial := [Request(verb, kind) for verb, kind in cards if verb in SERIAL]:
            yield Wave(1, serial)
        requests = [objects.request(verb, kind) for verb, kind in cards if verb not in SERIAL]
        yield Wave(CONCURRENCY[number * 7 % len(CONCURRENCY)], requests)  # 7 mixes low and high values


def _deck[T](weights: Mapping[T, int], count: int, random: Random) -> list[T]:
    """Returns about `count` items in random order, in the proportions of their weights."""
    scale = count / sum(weights.values())
    deck = [item for item, weight in weights.items() for _ in range(round(weight * scale))]
    random.shuffle(deck)
    return deck


class _Objects:
    """Tracks the keys that exist after the requests that were generated so far."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._keys: dict[str, list[bytes]] = {kind: [] for kind in KINDS}

    def request(self, verb: Verb, kind: str) -> Request:
        """Returns a request with a suitable key. If it needs an object and the kind has none, it creates one."""
        keys = self._keys[kind]
        if verb is Verb.PROGRESS:
            return Request(verb, kind)
        if verb is Verb.GET_MISSING:
            return Request(verb, kind, self._new_key(kind))
        if verb is Verb.CREATE or not keys:
            keys.append(self._new_key(kind))
            return Request(Verb.CREATE, kind, keys[-1], self._size(kind))
        index = self._random.randrange(len(keys))
        if verb is Verb.DELETE:
            return Request(verb, kind, keys.pop(index))
        return Request(
            verb, kind, keys[index], self._size(kind) if verb in (Verb.UPDATE, Verb.STALE_UPDATE) else 0
        )

    def _new_key(self, kind: str) -> bytes:
        name = f"default/web-{self._random.randrange(10)}-{self._random.getrandbits(60):015x}"
        return (
            prefix_of(kind) + name.encode() + (b".%016x" % len(self._keys[kind]) if kind == EVENTS else b"")
        )

    def _size(self, kind: str) -> int:
        median, high, largest = KINDS[kind].sizes
        low = max(median // 10, 2 * median - high)
        ranges = ((low, median), (median, high), (high, largest))
        return self._random.randint(*self._random.choices(ranges, (5, 4, 1))[0])
