"""Measures, for each proxy, every hop from an instance becoming ready to its first response.

The times come from the log lines of the programs and from the client's clock. All run on the same machine.
"""

import re
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field

from kvstore.services.readiness.console import parse_line
from tools.demo.proxies import Proxy
from tools.launcher.process import Program

HOPS = ("announce acknowledged", "watch event at the router", "proxy configured", "first response")


async def time_of_line(program: Program, pattern: str, start: int = 0) -> float:
    """Waits for a log line that matches the pattern, and returns its timestamp as Unix time. The search begins at line
    number `start`."""
    line = (await program.wait_line(f"Z .*{pattern}|Z {pattern}", start=start)).string
    parsed = parse_line(line)
    assert parsed is not None
    return parsed[0]


@dataclass(slots=True)
class Hops:
    """The measurements. `took_ms` has, for each proxy, one list per entry of HOPS, with the milliseconds since each
    instance became ready."""

    took_ms: dict[str, list[list[float]]] = field(default_factory=dict)

    async def add(
        self,
        announcer: Program,
        name: str,
        address: str,
        responded_at: Mapping[str, float],
        proxies: list[Proxy],
    ) -> None:
        """Adds the times of one instance that has responded through every proxy."""
        ready_at = await time_of_line(announcer, "ready after")
        announced_at = await time_of_line(announcer, "announced ")
        for proxy in proxies:
            seen_at = configured_at = await time_of_line(proxy.router, rf" \+{name}\b")
            if proxy.configured:
                configured_at = await time_of_line(proxy.router, proxy.configured % re.escape(address))
            times = (announced_at, seen_at, configured_at, responded_at[proxy.name])
            columns = self.took_ms.setdefault(proxy.name, [[] for _ in HOPS])
            for column, at in zip(columns, times):
                column.append((at - ready_at) * 1e3)

    def rows(self) -> list[tuple[str, ...]]:
        """Returns table rows: the proxy, and the median of each hop."""
        return [
            (name, *(f"{statistics.median(column):.1f} ms" for column in columns))
            for name, columns in self.took_ms.items()
        ]
