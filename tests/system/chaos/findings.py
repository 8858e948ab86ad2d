"""The configuration and the findings of a run's clients."""

import bisect
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvstore.client import Client, Tls

CALL_LIMIT_S = 1.0
SERVED_BEFORE_S = 1.0
"""The cluster counts as serving if a client has received a response within this many seconds."""
OPERATIONS_MIN = 1000
"""A run with fewer operations does not count."""


@dataclass(frozen=True)
class Target:
    """The servers that the clients use. `relay` is the endpoint of `kvstore grpc-proxy`, if some clients use it."""

    members: Sequence[str]
    tls: Tls
    relay: str = ""

    def client(self, *endpoints):
        return Client(endpoints or self.members, timeout_s=CALL_LIMIT_S, tls=self.tls)


@dataclass
class Findings:
    """The result of one run.

    Attributes:
        effective_faults: The number of faults that began while the cluster was serving clients.
        rates: The number of requests that succeeded in each second.
        violations: All violations. Start an investigation with the first, which may have caused the others.
        kinds: The names that known_bugs.py gives to the violations.
        recovery_s: The time from the last fault until every member served reads again.
        seconds: The time from the start of the cluster to its removal.
        failed: The traceback if the harness itself failed. Such a run says nothing about the cluster, and does not
            count.
    """

    counts: Counter[str] = field(default_factory=Counter)
    effective_faults: int = 0
    rates: list[int] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    kinds: list[str] = field(default_factory=list)
    timeline: list[str] = field(default_factory=list)
    recovery_s: float = 0.0
    seconds: float = 0.0
    failed: str = ""


def effective_faults(response_times, fault_times):
    """Returns how many faults began within SERVED_BEFORE_S after a response. All times are seconds on the same
    clock."""
    response_times = sorted(response_times)
    return sum(
        bisect.bisect(response_times, fault) > bisect.bisect(response_times, fault - SERVED_BEFORE_S)
        for fault in fault_times
    )
