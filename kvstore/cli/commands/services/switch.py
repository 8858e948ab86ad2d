"""kvctl services switch: moves the traffic of an instance to its successor, and waits for the requests in progress."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping

import click

from kvstore import client as aio
from kvstore.cli.commands.services.confirmations import Confirmations
from kvstore.cli.commands.services.drain_target import UnknownInstance, find_instances
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import DURATION, Command, Settings, flag, switch
from kvstore.cli.run import with_client
from kvstore.cli.signals import interruptible
from kvstore.client import Compare, KeyValue, Op
from kvstore.services.readiness.condition import Condition, condition_of
from kvstore.services.routing.candidates import candidates, listed_routes
from kvstore.shared.instance import ROOT, Instance, decode, drain_key, drain_value, prefix
from kvstore.shared.instance_table import InstanceTable, Item

EXAMPLES = """\b
Examples:
  kvctl services switch shop shop-2 && docker rm -f shop

\b
  # Behind nginx, which cannot confirm, allow 15 s for the requests in progress:
  kvctl services switch web/10.0.0.5:8080 web/10.0.0.5:8081 --force --timeout 15s"""
POLL_S = 0.2
LISTED_MAX = 10  # the most instances or reasons in one message


@click.command("switch", cls=Command, epilog=EXAMPLES)
@click.argument("old")
@click.argument("new")
@flag("--stable", "How long NEW must stay ready first.", type=DURATION, default="2s", show_default=True)
@flag("--timeout", "Time limit of each of the two waits.", type=DURATION, default="60s", show_default=True)
@switch("--force", "At the time limit, succeed even if OLD may still have requests.")
@click.pass_obj
def switch_(settings: Settings, old: str, new: str, stable: float, timeout: float, force: bool) -> None:
    """Wait until NEW is ready, drain OLD, and wait until OLD has finished its requests.

    OLD and NEW are container names or instance IDs, as in `kvctl drain`. Exit status 0 means that every proxy that is
    connected to the store has confirmed that OLD has no requests, apart from WebSockets and event streams, so you can
    remove it. Otherwise the drain is undone. Only the built-in proxy can confirm. The command starts and stops nothing.
    """
    if stable >= timeout:
        raise click.BadParameter("must be longer than --stable", param_hint="'--timeout'")
    job = Switch(old, new, stable, timeout, force)
    with interruptible():
        try:
            outcome = with_client(settings, job.run)
        except BaseException:
            if job.own_drains:
                failing = f"{old} may still be drained: run `kvctl drain {old} --undo`"
                with_client(settings, job.undo, failing=failing, anyway=True)
            raise
    click.echo(outcome)


class Switch:
    """One run of the command. A container is one instance in each of its services, and all of them are switched."""

    def __init__(self, old: str, new: str, stable_s: float, timeout_s: float, force: bool) -> None:
        self.own_drains: dict[bytes, bytes] = {}  # the values that this run may have written, by key
        self._old, self._new = old, new
        self._stable_s, self._timeout_s, self._force = stable_s, timeout_s, force
        self._aliases: dict[bytes, list[str]] = {}  # of OLD, by key
        self._leaving: list[Instance] = []
        self._stored: dict[bytes, KeyValue] = {}  # the keys of OLD's services
        self._progress = ""

    async def run(self, client: aio.Client) -> str:
        """Returns the outcome. Raises CommandFailed, after which undo() must be called."""
        service = self._old.rpartition("/")[0]
        kvs = (await client.get(f"{ROOT}{service}/" if service else ROOT, prefix=True)).kvs
        values = {kv.key: kv.value for kv in kvs}
        try:
            self._aliases = find_instances(self._old, values, undo=False)
        except UnknownInstance:
            raise CommandFailed(_unknown(self._old, values)) from None
        self._leaving = [decode(key, values[key]) for key in self._aliases]
        confirmations = Confirmations(client, list(self._aliases))
        await confirmations.check_leases(kv.lease for kv in kvs if kv.key in self._aliases)
        successors = await self._drain_when_stable(client, confirmations)
        return await self._await_requests(client, confirmations, successors)

    async def undo(self, client: aio.Client) -> None:
        is_undone = False
        for key, value in self.own_drains.items():  # A later run or an operator may have replaced the drain.
            if (await client.get(key)).kvs:  # There is none if the user may only read.
                is_undone |= (await client.txn([Compare.value(key) == value], [Op.delete(key)])).succeeded
        if is_undone:  # The terminal may be gone, so this comes last.
            self._show(f"{self._old} gets new requests again")

    async def _drain_when_stable(
        self, client: aio.Client, confirmations: Confirmations
    ) -> dict[bytes, object]:
        deadline, stable_at, successors = time.monotonic() + self._timeout_s, 0.0, None
        while True:
            await confirmations.poll()
            if confirmations.obstacles and not self._force:
                problem = f"no confirmation is possible: {_listed(confirmations.obstacles)}"
                raise CommandFailed(f"{problem}; --force drains {self._old} anyway, and waits for --timeout")
            previous, (successors, problem) = successors, await self._read(client)
            if successors != previous:
                stable_at = time.monotonic() + self._stable_s
            if not problem and not confirmations.proxies and not self._force:
                problem = "no proxy is connected to the store; --force continues without a confirmation"
            if not problem and time.monotonic() >= stable_at and await self._drain(client, successors):
                return successors
            problem = problem or f"{self._new} has not yet been ready for {self._stable_s:g} s"
            if not await self._wait(problem, deadline):
                raise CommandFailed(f"{self._old} was not drained within {self._timeout_s:g} s: {problem}")

    async def _drain(self, client: aio.Client, successors: Iterable[bytes]) -> bool:
        """Drains OLD, unless one of the instances or their drains has changed since the last read."""
        keys = [each for key in (*self._aliases, *successors) for each in (key, drain_key(key))]
        revisions = {key: self._stored[key].mod_revision if key in self._stored else 0 for key in keys}
        operations = [Op.delete(drain_key(key)) for key in successors]  # from a switch in the other direction
        for key, aliases in self._aliases.items():
            if not self._has_operator_drain(key):
                value = self.own_drains[drain_key(key)] = drain_value(time.time_ns() // 1_000_000, aliases)
                # Under the instance's own lease, the drain cannot meet a later instance with the same ID.
                operations.append(Op.put(drain_key(key), value, lease=self._stored[key].lease))
        return (
            await client.txn([Compare.mod_revision(key) == revisions[key] for key in keys], operations)
        ).succeeded

    async def _await_requests(
        self, client: aio.Client, confirmations: Confirmations, successors: Mapping[bytes, object]
    ) -> str:
        deadline = time.monotonic() + self._timeout_s
        self._show(f"{self._new} is ready, and {self._old} gets no new requests")
        while True:
            await confirmations.poll()
            current, problem = await self._read(client)  # The reports hold only if the drain still does.
            if current != successors or any(drain_key(key) in self._stored for key in successors):
                raise CommandFailed(problem or f"{self._new} has restarted, or was drained")
            if any(drain_key(key) not in self._stored for key in self._aliases):
                raise CommandFailed(f"{self._old} has restarted, or its drain was undone")
            drained_at = {key: self._stored[drain_key(key)].create_revision for key in self._aliases}
            if not (reason := _listed(confirmations.pending(drained_at))):
                # With SERVICE/, the other services of a container are not switched.
                removal = " for this service" if "/" in self._old else ", and can be removed"
                return f"{self._old} has no requests{removal}; confirmed by {_listed(confirmations.proxies)}"
            if not await self._wait(reason, deadline):
                if self._force:
                    return f"{self._old} is drained, but may still have requests: {reason}"
                raise CommandFailed(
                    f"after {self._timeout_s:g} s, {reason}; raise --timeout, or pass --force"
                )

    async def _read(self, client: aio.Client) -> tuple[dict[bytes, object], str]:
        """Returns the incarnation of each instance of NEW by key, or else why NEW cannot take the requests yet."""
        lists = [await client.get(prefix(old.service), prefix=True) for old in self._leaving]
        self._stored = {kv.key: kv for each in lists for kv in each.kvs}
        values = {key: kv.value for key, kv in self._stored.items()}
        if not self._aliases.keys() <= values.keys():
            raise CommandFailed(f"{self._old} is no longer announced, so its requests cannot be awaited")
        try:
            found = [decode(key, values[key]) for key in find_instances(self._new, values, undo=False)]
        except UnknownInstance:
            return {}, f"{_unknown(self._new, values)}; if {self._new} has exited, see `kvctl status`"
        successors: dict[bytes, object] = {}
        for old in self._leaving:
            if (new := next((one for one in found if one.service == old.service), None)) is None:
                return {}, f"{self._new} is not an instance of {old.service}"
            if problem := self._problem(old, new):
                return {}, problem
            successors[new.key] = new.address, new.since_ms, self._stored[new.key].create_revision
        return successors, ""

    def _problem(self, old: Instance, new: Instance) -> str:
        """Returns why an instance cannot replace another yet, or "". Raises CommandFailed if it never can."""
        if new.key == old.key:
            raise CommandFailed(f"{self._old} and {self._new} are the same instance")
        if self._has_operator_drain(new.key):
            raise CommandFailed(f"{self._new} is drained: run `kvctl drain {self._new} --undo` first")
        if not new.is_ready or condition_of(new) in (Condition.SLOW, Condition.FLAPPING):
            return f"{self._new} is not ready: {new.answer or f'it is {new.state.value}'}"
        if not new.weight:
            raise CommandFailed(f"{self._new} has the weight 0, so it gets no requests")
        for route in listed_routes(old.service, [old]).owners:
            if not candidates(route, [new], None).receivers:
                raise CommandFailed(f"{self._new} does not serve {route}, which is a route of {self._old}")
        return ""

    def _has_operator_drain(self, key: bytes) -> bool:
        """Returns whether an instance has a drain that is not under its own lease, as that of a switch is."""
        drain = self._stored.get(drain_key(key))
        return drain is not None and (not drain.lease or drain.lease != self._stored[key].lease)

    async def _wait(self, reason: str, deadline: float) -> bool:
        """Pauses before the next poll, or returns False if the time is up."""
        if time.monotonic() >= deadline:
            return False
        self._show(f"waiting: {reason}")
        await asyncio.sleep(POLL_S)
        return True

    def _show(self, progress: str) -> None:
        if progress != self._progress:
            click.echo(progress, err=True)
        self._progress = progress


def _unknown(name: str, values: Mapping[bytes, bytes]) -> str:
    table = InstanceTable()
    table.replace(Item(key, value) for key, value in values.items())
    known = _listed(f"{one.service}/{one.name or one.id}" for _, one in table)
    return f"no instance is named {name}; the candidates are: {known or 'none'}"


def _listed(texts: Iterable[str]) -> str:
    ordered = sorted(set(texts))
    rest = f", and {len(ordered) - LISTED_MAX} more" if len(ordered) > LISTED_MAX else ""
    return ", ".join(ordered[:LISTED_MAX]) + rest
