"""Realistic sample data for the web console: the services, settings and users of a shop, and an hour of metrics.

`python -m tools.sample_shop FLAGS...` runs a member whose charts show generated metrics, so that a screenshot needs no
hour of load. The member is otherwise unchanged.
"""

import json
import math
import sys
import time
from collections.abc import Iterator, Mapping
from random import Random

from kvstore.catalog.instance import Instance, State, drain_key, drain_value, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.member.console.history import INTERVAL_S, KEPT, History

SERVICES = {
    "api-gateway": 6,
    "cart": 8,
    "catalog": 12,
    "checkout": 6,
    "images": 5,
    "inventory": 4,
    "mailer": 2,
    "payments": 6,
    "recommendations": 9,
    "search": 10,
    "shipping": 3,
    "storefront": 16,
}
ROLES = {
    "deploy": {"/kvstore/services/": "readwrite", "/shop/config/": "read"},
    "search": {"/shop/config/search/": "readwrite", "/kvstore/services/search/": "readwrite"},
    "storefront": {"/shop/config/storefront/": "read", "/shop/features/": "read"},
}
USERS = {"ada": ("deploy",), "ci": ("deploy",), "search": ("search",), "storefront": ("storefront", "search")}
ROUTES = {"search": ("search.shop.example", "shop.example/search"), "storefront": ("shop.example",)}
ZONES = ("eu-1a", "eu-1b", "eu-1c")


def instances(random: Random, services: Mapping[str, int] | None = None) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and value of each instance. Some instances are not ready."""
    now_ms = time.time_ns() // 1_000_000
    for service_index, (service, count) in enumerate((services or SERVICES).items()):
        version = f"v{random.randrange(1, 9)}.{random.randrange(20)}.{random.randrange(5)}"
        for number in range(count):
            address = f"10.{service_index % 200 + 1}.{number // 200}.{number % 200 + 10}:8080"
            state, answer, held_until_ms = State.READY, f"passed in {random.uniform(0.6, 4):.1f} ms", 0
            age_ms = int(random.lognormvariate(15 if number % 5 else 10, 1.4))
            if (service, number) in (("search", 4), ("mailer", 1)):
                age_ms = 20_000
            if (service, number) == ("search", 4):
                state, answer, held_until_ms = State.FAILED, "HTTP status 503", now_ms + 280_000
            elif (service, number) == ("mailer", 1):
                state, answer = State.STARTING, "connection refused: nothing listens there yet"
            instance = Instance(
                service=service,
                id=address,
                address=address,
                zone=ZONES[number % len(ZONES)],
                tags=("v9.0.0" if service == "search" and number in (4, 8) else version,),  # see shares()
                weight=100 if number % 7 else 50,
                state=state,
                check="/healthz",
                answer=answer,
                held_until_ms=held_until_ms,
                since_ms=now_ms - age_ms,
                host=f"node-{(service_index * 7 + number) % 24 + 1:02}",
            )
            yield instance.key, encode(instance)


def routes() -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and value of each route claim."""
    for service, texts in ROUTES.items():
        for text in texts:
            yield claim_key(service, parse_route(text)), CLAIM_VALUE


def shares() -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and value of a traffic split."""
    yield share_key("search"), encode_share(TrafficSplit("v9.0.0", 10), time.time_ns() // 1_000_000)


def drains(random: Random) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys and values that drain two instances."""
    now_ms = time.time_ns() // 1_000_000
    for service, number in (("catalog", 3), ("storefront", 9)):
        key = f"/kvstore/services/{service}/10.{list(SERVICES).index(service) + 1}.0.{number + 10}:8080"
        yield drain_key(key.encode()), drain_value(now_ms - random.randrange(60_000, 900_000))


def settings() -> Iterator[tuple[bytes, bytes]]:
    """Yields the shop's own keys and values."""
    documents = {
        "config/checkout/currency": "EUR",
        "config/checkout/payment-methods": ["card", "transfer", "invoice"],
        "config/checkout/timeout-ms": 2500,
        "config/storefront/banner": {"text": "Free shipping until Sunday", "until": "2026-12-24T00:00:00Z"},
        "config/storefront/page-size": 48,
        "config/search/synonyms": {"sofa": ["couch", "settee"], "lamp": ["light"]},
        "features/new-cart": {"enabled": True, "share": 0.25},
        "features/gift-cards": {"enabled": False},
        "jobs/invoices/leader": "node-07",
        "jobs/reindex/last-run": "2026-12-20T03:00:12Z",
    }
    for key, value in documents.items():
        yield f"/shop/{key}".encode(), (value if isinstance(value, str) else json.dumps(value)).encode()


def sample_metrics(random: Random, at: float) -> tuple[float, ...]:
    """Returns the metrics at a Unix time in seconds. Each hour is quiet, apart from one peak."""
    hour = at % 3600 / 3600
    peak = math.exp(-(((hour - 0.35) / 0.09) ** 2))
    wave = 1 + 0.12 * math.sin(hour * 6 * math.pi) + 0.9 * peak
    call_ms = 0.62 * (1 + 0.5 * peak) * random.uniform(0.92, 1.1)
    sync_ms = 0.48 * (1 + 0.3 * peak) * random.lognormvariate(0, 0.06)
    writes, reads = 130 * wave * random.uniform(0.93, 1.07), 900 * wave * random.uniform(0.95, 1.05)
    return writes, reads, call_ms, call_ms * 3.1, sync_ms, sync_ms * 2.6


def main() -> int:
    from kvstore.__main__ import main as run_member

    random = Random(" ".join(sys.argv))
    read_factor = random.uniform(0.8, 1.2)
    initialize, add = History.__init__, History.add

    def add_sample(self: History, at: int, revision: int, measured: object = ()) -> None:
        writes, reads, *others = sample_metrics(random, at)
        add(self, at, revision, (writes, reads * read_factor, *others))

    def initialize_with_samples(self: History) -> None:
        initialize(self)
        now = int(time.time())
        for step in range(KEPT, 0, -1):
            add_sample(self, now - int(step * INTERVAL_S), 1)

    History.__init__, History.add = initialize_with_samples, add_sample  # type: ignore[assignment,method-assign]
    return run_member()


if __name__ == "__main__":
    sys.exit(main())
