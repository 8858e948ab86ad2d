"""kvctl check guarantees: tests whether the cluster provides the guarantees of etcd's API."""

import asyncio
from collections import Counter
from dataclasses import dataclass, replace
from random import Random

import click

from kvstore import client as aio
from kvstore.cli.commands.check.load import require_empty_prefix
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings
from kvstore.cli.progress import progress
from kvstore.guarantees.all_checkers import find_violations
from kvstore.guarantees.history import History, Violation
from kvstore.guarantees.recording import Recording, RevisionLog
from kvstore.guarantees.session import Session, until_done
from kvstore.guarantees.shortest import shortest
from kvstore.guarantees.traffic import Traffic

CONCURRENT_REQUESTS = 80
"""The approximate number of request loops in the workload. Each loop pauses for this number divided by
--rate."""
CATCH_UP_LIMIT_S = 30.0
"""Seconds within which all watches and members must catch up after the load has stopped."""
VIOLATIONS_SHOWN = 3


@dataclass(frozen=True)
class GuaranteeCheck:
    """One run of the check."""

    settings: Settings
    duration_s: float
    requests_per_second: int
    prefix: bytes
    compacts: bool

    async def perform(self, client: aio.Client) -> bool:
        """Returns whether there was no violation."""
        first_revision = await require_empty_prefix(client, self.prefix) + 1
        log, think_s = (
            RevisionLog(self.prefix, first_revision),
            CONCURRENT_REQUESTS / self.requests_per_second,
        )
        traffic = Traffic(Random(), log, think_s, self.prefix, self.compacts, compacted=first_revision)
        session = Session(traffic, Recording(), self._connect)
        try:
            violations = await self._run(session)
        finally:
            await session.close()
            await self._clean_up(client)
        history = session.recording.history(log.revisions, shared=True)
        if not log.is_complete:
            history.log_ends_at = log.last
            click.echo(
                f"the check ended early, so leases and responses after revision {log.last} are not verified",
                err=True,
            )
        return self._report(history, violations, elections=len(session.recording.terms) - 1)

    def _connect(self, *endpoints: str) -> aio.Client:
        return replace(self.settings, endpoints=endpoints or self.settings.endpoints).client(
            wait_for_endpoints=True
        )

    def _client(self, number: int) -> aio.Client:
        """Returns a client with a rotated list of endpoints, so that the clients start at different members."""
        endpoints = self.settings.endpoints
        first = number % len(endpoints)
        return self._connect(*endpoints[first:], *endpoints[:first])

    async def _run(self, session: Session) -> list[Violation]:
        """Runs the load, and returns the violation that was detected while it ran, if any."""
        clock = asyncio.get_running_loop().time
        started = clock()
        try:
            with progress(of_bytes=False) as advance:
                await session.begin(self._client)
                while (elapsed_s := clock() - started) < self.duration_s:
                    session.check()
                    requests = len(session.recording.operations)
                    advance(f"{requests:,} requests, seconds", int(elapsed_s), int(self.duration_s))
                    await asyncio.sleep(min(1.0, self.duration_s - elapsed_s))
                advance("reading the history again", 0, 0)
                await session.end(await self._reachable(), CATCH_UP_LIMIT_S)
        except Violation as violation:
            return [violation]
        return []

    async def _reachable(self) -> list[str]:
        """Returns the endpoints that respond, and reports the others on stderr."""
        reachable = []
        for endpoint in self.settings.endpoints:
            try:
                async with self._connect(endpoint) as client:
                    await client.get(self.prefix)
                reachable.append(endpoint)
            except aio.ClientError as error:
                click.echo(
                    f"{endpoint} does not respond, and is excluded from the final check: {error.message}",
                    err=True,
                )
        return reachable

    async def _clean_up(self, client: aio.Client) -> None:
        try:
            await until_done(lambda: client.delete(self.prefix, prefix=True), CATCH_UP_LIMIT_S)
        except aio.ClientError as error:
            prefix_text = self.prefix.decode("utf-8", "replace")
            text = (
                f"cannot delete the keys of the check ({error.message}); run kvctl del --prefix {prefix_text}"
            )
            click.echo(text, err=True)

    def _report(self, history: History, violations: list[Violation], elections: int) -> bool:
        counts = Counter[str]()
        violations = [*violations, *find_violations(history, counts)]
        for violation in violations[:VIOLATIONS_SHOWN]:
            click.echo(f"VIOLATION: {violation}")
            lines = shortest(history, violation)
            if lines:
                click.echo(
                    "The shortest history that shows it; numbers in brackets give the order of events:"
                )
                click.echo("".join(f"  {line}\n" for line in lines))
        succeeded = sum(operation.succeeded for operation in history.operations)
        if not succeeded:
            raise CommandFailed("no request succeeded, so nothing was checked")
        outcome = (
            f"{len(violations)} violation{'s' * (len(violations) > 1)}" if violations else "no violation"
        )
        click.echo(f"{succeeded:,} operations, {elections} election{'s' * (elections != 1)}, {outcome}")
        return not violations
