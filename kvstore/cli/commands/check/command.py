"""kvctl check perf, check datascale, check guarantees: test the cluster under load."""

import asyncio
import functools
import os
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass

import click

from kvstore import client as aio
from kvstore.cli.commands.check.load import (
    Load,
    Outcome,
    put_from_processes,
    put_under_load,
    require_empty_prefix,
)
from kvstore.cli.failures import BAD_FEATURE, ERROR, INVALID_INPUT, CommandFailed
from kvstore.cli.options import (
    DEFRAG_TIMEOUT_S,
    DURATION,
    CommandGroup,
    Settings,
    flag,
    one_of,
    switch,
    takes,
)
from kvstore.cli.process import as_bytes
from kvstore.cli.progress import progress
from kvstore.cli.run import with_client
from kvstore.client.endpoints import parse_endpoints
lazy from kvstore.cli.commands.check.guarantees import GuaranteeCheck
lazy from kvstore.client import requests
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import etcdserverpb_pb2 as pb

PERF = {
    "s": Load(clients=50, puts_per_second=150, duration_s=60),
    "m": Load(clients=200, puts_per_second=1000, duration_s=60),
    "l": Load(clients=500, puts_per_second=8000, duration_s=60),
    "xl": Load(clients=1000, puts_per_second=15000, duration_s=60),
}
DATASCALE = {
    name: Load(clients=clients, puts=puts, key_bytes=512, value=bytes(512))
    for name, clients, puts in (
        ("s", 50, 10_000),
        ("m", 200, 100_000),
        ("l", 500, 1_000_000),
        ("xl", 1000, 3_000_000),
    )
}
ALIASES = {"small": "s", "medium": "m", "large": "l", "xLarge": "xl"}
# The thresholds that the cluster must meet, as in etcdctl.
MIN_THROUGHPUT = 0.9  # as a fraction of the load's rate
MAX_LATENCY_S = 0.5
MAX_DEVIATION_S = 0.1
PUTS_PER_PROCESS = 2000  # puts per second that one process can send
MAX_LAG_S = 0.005  # with more event-loop lag, kvctl itself may be the bottleneck
LONG_TIMEOUT_S = 30.0
MEMORY_METRIC = "process_resident_memory_bytes"


@click.group("check", cls=CommandGroup)
def check() -> None:
    """Check the cluster's performance and guarantees under load. The checks write keys and delete them afterwards."""


GUARANTEES_EXAMPLE = """\b
Examples:
  kvctl check guarantees
  kvctl check guarantees --endpoints n1:2379,n2:2379,n3:2379 --for 5m --rate 1000

List all members in --endpoints, so that the clients are spread over them. The check injects no faults itself, but is
most effective when faults occur: while it runs, restart, kill or partition a member, or transfer leadership (kvctl
move-leader). All members should be running again at the end. The exit status is 1 if a guarantee is violated."""


@check.command("guarantees", epilog=GUARANTEES_EXAMPLE)
@flag("--for", "How long to run the check.", to="duration_s", type=DURATION, default="60s", show_default=True)
@flag(
    "--rate",
    "Approximate requests per second.",
    type=click.IntRange(1, 10_000),
    default=200,
    show_default=True,
)
@flag(
    "--prefix", "Prefix of the keys that are written.", default="/kvctl-check-guarantees/", show_default=True
)
@switch("--compact", "Also compact the history during the check. This removes history for all clients.")
@click.pass_obj
def guarantees(settings: Settings, /, duration_s: float, rate: int, prefix: str, compact: bool) -> None:
    """Test whether the cluster keeps its guarantees. Clients write, read, watch, lock and hold leases, and every
    response is checked: operations must be linearizable, watches complete, and leases must last as long as promised.

    Prints the shortest history that shows a violation. Works with any store that has etcd's v3 API. Other clients may
    use the cluster during the check, which keeps at most about 200 keys at a time."""
    run = GuaranteeCheck(settings, duration_s, rate, prefix_of(prefix), compact)
    if not with_client(settings, run.perform):
        raise CommandFailed(None, ERROR)


def prefix_of(text: str) -> bytes:
    """Returns --prefix as bytes. Raises CommandFailed if it is empty, which would select all keys."""
    if not text:
        raise CommandFailed(
            "--prefix is empty, and the check deletes all keys under it at the end", INVALID_INPUT
        )
    return as_bytes(text)


def _takes_load(
    prefix: str, loads: dict[str, Load]
) -> Callable[[Callable[[Check], None]], Callable[..., None]]:
    """Returns a decorator for a command that generates one of `loads`. `prefix` is the default of --prefix."""

    def decorate(function: Callable[[Check], None]) -> Callable[..., None]:
        @takes("")
        @flag(
            "--load s|m|l|xl",
            "Size of the load: small, medium, large or very large.",
            default="s",
            show_default=True,
            shell_complete=one_of(*loads),
        )
        @flag("--prefix", "Prefix of the keys that are written.", default=prefix, show_default=True)
        @switch("--auto-compact", "Compact the history of the check afterwards.")
        @switch("--auto-defrag", "Defragment the servers afterwards.")
        @functools.wraps(function)
        def run_check(settings: Settings, load: str, prefix: str, **flags: bool) -> None:
            selected_load = loads.get(ALIASES.get(load, load))
            if selected_load is None:
                raise CommandFailed(f"unknown load option {load}", BAD_FEATURE)
            function(Check(settings, selected_load, prefix_of(prefix), **flags))

        return run_check

    return decorate


PERF_EXAMPLE = """\b
Examples:
  kvctl check perf
  kvctl check perf --load m --auto-compact

Each load runs for 60 seconds. Load s writes 150 keys per second from 50 clients; m, 1000 from 200 clients; l, 8000 from
500 clients; and xl, 15000 from 1000 clients."""


@check.command("perf", epilog=PERF_EXAMPLE)
@_takes_load("/etcdctl-check-perf/", PERF)
def perf(run: Check) -> None:
    """Write for a minute at a fixed rate. Passes if the cluster keeps up and no write takes longer than 0.5
    s."""
    outcome = with_client(run.settings, run.perform)
    if not judge(outcome, run.load):
        if outcome.lag_s > MAX_LAG_S:
            click.echo("kvctl was too slow on this host; the cluster may be faster", err=True)
        raise CommandFailed(None, ERROR)


SCALE_EXAMPLE = """\b
Examples:
  kvctl check datascale
  kvctl check datascale --load m --auto-compact --auto-defrag

Load s writes 10,000 keys of 1 KiB; m, 100,000 keys; l, one million; and xl, three million."""


@check.command("datascale", epilog=SCALE_EXAMPLE)
@_takes_load("/etcdctl-check-datascale/", DATASCALE)
def datascale(run: Check) -> None:
    """Write many keys and print how much the first endpoint's memory use grows. Requires access to its /metrics."""

    async def measure(client: aio.Client) -> tuple[Outcome, float]:
        await require_empty_prefix(client, run.prefix)
        before = await _memory(run.settings, "before")
        click.echo(
            f"Start data scale check for work load [{run.load.puts} key-value pairs, "
            f"{run.load.key_bytes + len(run.load.value)} bytes per key-value, "
            f"{run.load.clients} concurrent clients]."
        )
        outcome = await run.write()
        after = await _memory(run.settings, "after")
        await run.clean_up(client)
        return outcome, (after - before) / 2**20

    outcome, used_mib = with_client(run.settings, measure)
    if outcome.errors:
        _print_errors(outcome)
        raise CommandFailed(None, ERROR)
    click.echo(f"PASS: Approximate system memory used : {used_mib:.2f} MB.")


@dataclass(frozen=True)
class Check:
    """One run of a check."""

    settings: Settings
    load: Load
    prefix: bytes
    auto_compact: bool
    auto_defrag: bool

    async def perform(self, client: aio.Client) -> Outcome:
        await require_empty_prefix(client, self.prefix)
        outcome = await self.write()
        await self.clean_up(client)
        return outcome

    async def write(self) -> Outcome:
        processes = min(
            -(-self.load.puts_per_second // PUTS_PER_PROCESS), max(1, (os.process_cpu_count() or 1) - 1)
        )
        load = self.load
        with progress(of_bytes=False) as advance:

            def show(puts: int, elapsed_s: float) -> None:
                done, total = (puts, load.puts) if load.puts else (elapsed_s, load.duration_s)
                advance("puts" if load.puts else "seconds", int(done), int(total))

            if processes > 1:
                return await put_from_processes(self.settings, self.prefix, load, processes, show)
            return await put_under_load(self.settings, self.prefix, load, show)

    async def clean_up(self, client: aio.Client) -> None:
        caller = client.caller
        delete = requests.delete_request(self.prefix, prefix=True)
        response = await caller.write(methods.DELETE_RANGE, delete, timeout_s=LONG_TIMEOUT_S)
        if self.auto_compact:
            revision = response.header.revision
            click.echo(f"Compacting with revision {revision}")
            compaction = pb.CompactionRequest(revision=revision, physical=True)
            await caller.write(methods.COMPACT, compaction, timeout_s=LONG_TIMEOUT_S)
            click.echo(f"Compacted with revision {revision}")
        if self.auto_defrag:
            for target in caller.choice.endpoints:
                click.echo(f'Defragmenting "{target.name}"')
                await caller.at(
                    target, methods.DEFRAGMENT, pb.DefragmentRequest(), timeout_s=DEFRAG_TIMEOUT_S
                )
                click.echo(f'Defragmented "{target.name}"')


def judge(outcome: Outcome, load: Load) -> bool:
    """Prints the results. Returns whether the cluster passed."""
    has_passed = not outcome.errors
    if outcome.errors:
        _print_errors(outcome)
    rate = int(outcome.puts_per_second) + 1
    if outcome.puts_per_second / load.puts_per_second <= MIN_THROUGHPUT:
        click.echo(f"FAIL: Throughput too low: {rate} writes/s")
        has_passed = False
    else:
        click.echo(f"PASS: Throughput is {rate} writes/s")
    for value_s, limit_s, pass_text, fail_text in (
        (outcome.slowest_s, MAX_LATENCY_S, "Slowest request took", "Slowest request took too long:"),
        (outcome.deviation_s, MAX_DEVIATION_S, "Stddev is", "Stddev too high:"),
    ):
        if value_s > limit_s:
            click.echo(f"{fail_text} {value_s:f}s")
            has_passed = False
        else:
            click.echo(f"PASS: {pass_text} {value_s:f}s")
    click.echo("PASS" if has_passed else "FAIL")
    return has_passed


def _print_errors(outcome: Outcome) -> None:
    click.echo("FAIL: too many errors")
    for message, count in outcome.errors.items():
        click.echo(f"FAIL: ERROR({message}) -> {count}")


async def _memory(settings: Settings, when: str) -> float:
    """Returns the resident memory of the server at the first endpoint, in bytes."""
    target = parse_endpoints(settings.endpoints[0])[0]
    url = f"{'https' if target.secure else 'http'}://{target.target}/metrics"
    try:
        text = await asyncio.to_thread(_fetch, url, settings)
        line = next(line for line in text.splitlines() if line.startswith(MEMORY_METRIC + " "))
        return float(line.split()[1])
    except (OSError, ValueError, urllib.error.URLError, StopIteration) as error:
        reason = str(error) or f"the response has no {MEMORY_METRIC}"
        print(f"{url}: {reason}", file=sys.stderr)
        click.echo(f"FAIL: Could not read {MEMORY_METRIC} {when} the put operations.")
        raise CommandFailed(None, ERROR) from None


def _fetch(url: str, settings: Settings) -> str:
    context = None
    if url.startswith("https:"):
        context = (settings.tls() or aio.Tls()).context()
        context.set_alpn_protocols(["http/1.1"])  # urllib does not support HTTP/2
    with urllib.request.urlopen(url, timeout=settings.command_timeout_s, context=context) as response:
        return str(response.read().decode())
