"""Which measurements are made, in which order and how often."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from benchmarks.cases.routed import announcing, dying, many, ready
from benchmarks.cases.routed import crowd as crowds
from benchmarks.cases.routed.proxies import Driver
from benchmarks.cases.routed.rows import Row
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import ETCD, KVSTORE

KINDS = {
    "announce": "announce → event at a watcher on another member",
    "ready": "READY=1 → first response through each proxy, every hop",
    "dead": "SIGKILL → last request sent there",
    "many": "READY=1 → first response, and memory, with 1,000 services in one router",
    "crowd": "5,000 instances, 100 routers: age of the events, memory",
}
BOTH = (KVSTORE, ETCD)


@dataclass(frozen=True, slots=True)
class Sizes:
    """rounds: for fast measurements; those that start a container each round make a tenth as many. is_smoke: kill
    containers behind one proxy only, and measure what takes long without etcd."""

    rounds: int
    crowd: crowds.Crowd = field(default_factory=crowds.Crowd)
    is_smoke: bool = False


SMOKE = Sizes(2, crowds.Crowd(60, 6, 10.0, 1.5, processes=1), is_smoke=True)


@dataclass(frozen=True, slots=True)
class Step:
    """ticks: how often `measure` calls its second argument, for the progress bar."""

    what: str
    ticks: int
    servers: Sequence[str]
    measure: Callable[[Bench, Callable[[], None]], Awaitable[list[Row]]]


def steps(
    kinds: Sequence[str], drivers: Sequence[Driver], sizes: Sizes, servers: Sequence[str] = BOTH
) -> list[Step]:
    """Returns the steps in the order of KINDS."""
    rounds, server_count = sizes.rounds, len(servers)
    few = servers[:1] if sizes.is_smoke else servers
    http = [one for one in drivers if not one.kind]
    dead_rounds = dying.rounds_of(rounds)
    dead_ticks = 2 * sum(dead_rounds[server] for server in few)
    found: dict[str, list[Step]] = {
        "announce": [
            Step(
                "announce → event",
                server_count * (rounds + announcing.WARM_UP),
                servers,
                partial(announcing.measure, rounds=rounds),
            )
        ],
        "ready": [
            Step(
                f"ready → routed: {one.name}",
                server_count * (rounds + ready.WARM_UP),
                servers,
                partial(ready.measure, driver=one, rounds=rounds),
            )
            for one in drivers
        ],
        "dead": [
            Step(
                f"dead → not routed: {one.name}",
                dead_ticks,
                few,
                partial(dying.measure, driver=one, rounds=dead_rounds),
            )
            for one in (http[:1] if sizes.is_smoke else http)
        ],
        "many": [
            Step(
                "1,000 services",
                2 * (rounds + ready.WARM_UP),
                (KVSTORE,),
                partial(many.measure, rounds=rounds),
            )
        ],
        "crowd": [Step("crowd", len(few), few, partial(crowds.measure, crowd=sizes.crowd))],
    }
    return [step for kind in KINDS if kind in kinds for step in found[kind]]
