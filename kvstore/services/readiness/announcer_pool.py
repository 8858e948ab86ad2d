"""Announces many services, from a directory or from containers, over one connection to the store."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping
from typing import TYPE_CHECKING

from kvstore.client.errors import InstanceTaken
from kvstore.services.readiness import console
from kvstore.services.readiness.announcer import Announcer, MakeClient, Plan
from kvstore.services.readiness.checks.probe import Failure
from kvstore.services.readiness.process import Children, CommandNotStarted
from kvstore.services.readiness.service_manager import ServiceManager
from kvstore.services.readiness.shutdown import Shutdown
from kvstore.services.readiness.terminal import Terminal
from kvstore.shared.backoff import Backoff

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.services.readiness.registration import Registration

FIRST_RESTART_S, MAX_RESTART_S = 1.0, 60.0  # backoff before restarting a command that has exited

log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def announcing_many(
    make_client: Callable[[], Client], *, notifies: bool = True
) -> AsyncIterator[tuple[AnnouncerPool, Shutdown]]:
    """Yields a pool, and a Shutdown that is triggered by signals. The `async with` block should run until
    `shutdown.reason` is set. On exit, all instances are withdrawn and their commands are stopped. If `notifies` is
    false, the caller reports to systemd itself."""
    manager = ServiceManager(os.environ if notifies else {})
    with contextlib.closing(Terminal()) as terminal:
        shutdown = Shutdown(None, has_terminal=terminal.exists)
    async with make_client() as client, Children() as children:
        with shutdown.signals():
            async with AnnouncerPool(client, children, shutdown.hurry) as pool:
                manager.notify(b"READY=1")
                watchdog_task = asyncio.create_task(manager.keep_alive(), name="systemd's watchdog")
                try:
                    yield pool, shutdown
                    if not pool.is_lingering:
                        log.info("%s: withdrawing", shutdown.reason.result())
                finally:
                    watchdog_task.cancel()


class AnnouncerPool:
    """Runs one announcer per service. As a context manager, it withdraws all instances on exit."""

    def __init__(self, client: Client, children: Children, hurry: asyncio.Future[int] | None = None) -> None:
        """`hurry` ends the drain time of all commands."""
        self._hurry = hurry
        self.client = client
        self._make_client: MakeClient = lambda: contextlib.nullcontext(client)
        self._children = children
        self._services: dict[bytes, tuple[_Service, asyncio.Task[None]]] = {}  # by key
        self._withdrawal_tasks: dict[bytes, asyncio.Task[None]] = {}  # tasks of removed services, by key
        self.is_lingering = False

    async def __aenter__(self) -> AnnouncerPool:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.announce({})
        if self._withdrawal_tasks:
            await asyncio.wait(self._withdrawal_tasks.values())

    def announce(self, plans: Mapping[bytes, Plan]) -> None:
        """Replaces the set of announced instances, given by key. The plans must have passed validate()."""
        for key in self._services.keys() - plans.keys():
            self._remove(key)
        for key, plan in sorted(plans.items(), key=lambda item: item[0]):
            if key in self._services:
                running_service, _ = self._services[key]
                if running_service.update(plan):
                    continue
                self._remove(key)
            service = _Service(plan, self._make_client, self._children, self._hurry)
            task = asyncio.create_task(service.run(self._withdrawal_tasks.get(key)), name=key.decode())
            task.add_done_callback(lambda done, key=key: self._on_task_done(key, done))  # type: ignore[misc]
            self._services[key] = service, task

    def problem(self, key: bytes) -> str:
        """Returns why the instance with this key gets no traffic, or ""."""
        return self._services[key][0].announcer.problem if key in self._services else ""

    def failure(self, key: bytes) -> Failure | None:
        """Returns how the last check of the instance with this key has failed, if that is known."""
        return self._services[key][0].announcer.failure if key in self._services else None

    def registrations(self) -> list[Registration]:
        registrations = (service.announcer.registration for service, _ in self._services.values())
        return [registration for registration in registrations if registration is not None]

    def store_error(self) -> Exception | None:
        """Returns an error that currently keeps an instance from being stored, other than a conflict of names."""
        errors = (service.announcer.error for service, _ in self._services.values())
        return next((error for error in errors if error and not isinstance(error, InstanceTaken)), None)

    def linger(self, linger_ms: int) -> None:
        """Keeps the instances that are serving registered for `linger_ms` after the pool exits."""
        self.is_lingering = True
        for service, _ in self._services.values():
            service.linger(linger_ms)

    def _remove(self, key: bytes) -> None:
        _, task = self._services.pop(key)
        task.cancel()
        self._withdrawal_tasks[key] = task

    def _on_task_done(self, key: bytes, task: asyncio.Task[None]) -> None:
        if self._withdrawal_tasks.get(key) is task:
            del self._withdrawal_tasks[key]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("%s: %r", key.decode(), error)


class _Service:
    """Announces one service, and restarts its command, if any, whenever the command exits."""

    def __init__(
        self, plan: Plan, make_client: MakeClient, children: Children, hurry: asyncio.Future[int] | None
    ) -> None:
        self._plan = plan
        self._hurry = hurry
        self._make_client = make_client
        self._children = children
        # systemd supervises this process, not the individual services.
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        self._manager = ServiceManager(environment)
        self._is_stopped = asyncio.Event()
        self._create_announcer()

    def _create_announcer(self) -> None:
        self._shutdown = Shutdown(self._plan.stop_signal, has_terminal=False, hurry=self._hurry)
        self.announcer = Announcer(
            self._plan, self._make_client, self._children, self._shutdown, self._manager
        )

    def update(self, plan: Plan) -> bool:
        """See Announcer.update()."""
        if not self.announcer.update(plan):
            return False
        self._plan = plan
        return True

    def linger(self, linger_ms: int) -> None:
        self.announcer.linger(linger_ms)

    async def run(self, predecessor: asyncio.Task[None] | None = None) -> None:
        """Runs until canceled, and then withdraws the instance.

        `predecessor` is a task that is still withdrawing the same key and would compete for the name. The predecessor
        is awaited even if this task is canceled, because the next task for the key waits only for this task.
        """
        if predecessor is not None:
            try:
                await asyncio.wait((predecessor,))
            except asyncio.CancelledError:
                await asyncio.wait((predecessor,))
                raise
        console.subject.set(f"{self._plan.instance.service}/{self._plan.instance.id}")
        service_task = asyncio.create_task(self._keep_running())
        try:
            await asyncio.shield(service_task)
        except asyncio.CancelledError:
            self._is_stopped.set()
            self._shutdown.end("no longer wanted")
            await service_task
            raise

    async def _keep_running(self) -> None:
        backoff = Backoff(FIRST_RESTART_S, MAX_RESTART_S)
        clock = asyncio.get_running_loop().time
        while not self._is_stopped.is_set():
            started_at = clock()
            try:
                await self.announcer.run(stdin=subprocess.DEVNULL)
            except CommandNotStarted as error:
                log.error("%s", error)
            except Exception:
                log.exception("internal error")
            if self._is_stopped.is_set():
                return
            if clock() - started_at >= MAX_RESTART_S:
                backoff.reset()
            pause_s = backoff.next_s()
            log.warning("restarting the command in %.2g s", pause_s)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._is_stopped.wait()
            self._create_announcer()
