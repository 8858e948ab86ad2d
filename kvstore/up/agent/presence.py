"""Keeps a host's status key in the store for as long as its agent follows the cluster.

The key is announced like an instance, so it gets the cheap renewals, and the longer TTL in a large fleet.
It is never withdrawn, so that a restart does not make the host absent.
"""

import asyncio
import contextlib
import time
from typing import NamedTuple

from kvstore.client import Client, ClientError
from kvstore.client.errors import InstanceTaken, RequestTimeout
from kvstore.client.results import KeyValue
from kvstore.client.threads.cancellation import stop
from kvstore.hosts.records import STATUSES, HostStatus
from kvstore.pb.readiness_pb2 import AnnounceResponse
from kvstore.services.readiness.stream_keeper import AnnounceStream, StreamKeeper
from kvstore.services.readiness.stream_machine import State
from kvstore.services.retry_backoff import store_backoff

TTL_S = 15
"""The seconds after which a silent host counts as absent. A restart takes less."""


class _Status(NamedTuple):
    key: bytes
    value: bytes


class Presence(StreamKeeper[_Status]):
    """The status key and its lease. It is renewed from report() until suspend()."""

    def __init__(self, client: Client) -> None:
        super().__init__(client, 1000 * TTL_S, 1000 * TTL_S, lambda status: status.value, take_over=True)
        self._task: asyncio.Task[None] | None = None
        self._pauses = store_backoff(TTL_S)
        self._error: ClientError | None = None  # since the last response
        self._progressed = asyncio.Event()
        self._revision = 0  # of the last announcement
        self._is_shared_until = 0.0
        self.is_response_late = False

    @property
    def has_twin(self) -> bool:
        """Whether another process has recently overwritten the status, which takes a copy of this host's identity."""
        return time.monotonic() < self._is_shared_until

    @property
    def is_renewing(self) -> bool:
        return self._task is not None and not self._task.done() and self._error is None

    @property
    def is_fleet_large(self) -> bool:
        """Whether the store has so much to do that it has extended the TTL."""
        return self._machine.granted_ttl_ms > self._ttl_ms

    def observe(self, stored: KeyValue | None) -> None:
        """Takes the status key as a quorum has just returned it, and replaces a key that is not this process's."""
        machine = self._machine
        if stored and stored.lease not in (0, machine.lease_id) and stored.mod_revision > self._revision > 0:
            self._is_shared_until = time.monotonic() + TTL_S
        written = machine.announced and (machine.announced.value, machine.lease_id)
        if written and (not stored or (stored.value, stored.lease) != written):
            self._send(machine.take_over())

    async def report(self, host_id: str, status: HostStatus) -> None:
        """Returns once the store has this status. Raises ClientError."""
        machine, self._error = self._machine, None
        self._send(machine.want(_Status((STATUSES + host_id).encode(), status.encode())))
        if self._task is None or self._task.done():
            await self.suspend()
            self._task = asyncio.create_task(self._run())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._caller.settings.timeout_s):
                while self._error is None:
                    if machine.state in (State.HELD, State.RENEWING) and machine.announced == machine.wanted:
                        return
                    self._progressed.clear()
                    await self._progressed.wait()
        raise self._error or RequestTimeout("the store does not confirm the status in time")

    async def suspend(self) -> None:
        """Stops renewing the key, which then expires unless report() is called again."""
        task, self._task = self._task, None
        if task is not None and task.done():
            task.result()
        elif task is not None:
            await stop(task)

    async def _run(self) -> None:
        while True:
            try:
                await self._keep()
            except InstanceTaken:  # The lease was lost, and the key has another one.
                self._machine.take_over()

    async def _fail_over(self, stream: AnnounceStream, late_s: float) -> None:
        """Only checks the connection, because the TTL is long enough to wait for the member's error. If all hosts
        dialed the other members, their handshakes would delay the recovery of a slow cluster."""
        self.is_response_late = True
        try:
            while True:
                await asyncio.gather(stream.ping_or_abort(late_s), asyncio.sleep(late_s))
        finally:
            self.is_response_late = False

    async def _pause(self, error: ClientError) -> None:
        self._error = error
        self._progressed.set()
        await asyncio.sleep(self._pauses.next_s())

    def _on_response(self, state: State, response: AnnounceResponse, announcing: _Status | None) -> None:
        if response.kind == AnnounceResponse.ANNOUNCED:
            self._revision = response.header.revision
            self._pauses = store_backoff(self._machine.granted_ttl_ms / 1000)
        self._error = None
        self._progressed.set()
