"""Assembles the built-in proxy, and starts and stops its components in order."""

import asyncio
import contextlib
import gc
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING

from kvstore.catalog import address_guard, instance
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.client import Client
from kvstore.services.certificates import records
from kvstore.services.certificates.context import offer_http2
from kvstore.services.proxy import http2
from kvstore.services.proxy.access_log import AccessLog
from kvstore.services.proxy.certificates import Certificates
from kvstore.services.proxy.listener import Listener
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.startup.config import Ports, ProxyConfig
from kvstore.services.proxy.startup.details import (
    recent_responses,
    served_sites,
    unusable_instances,
)
from kvstore.services.proxy.startup.health import StoreCheck, resource_problem
from kvstore.services.routing.directory import Directory, DirectoryWatcher
from kvstore.services.routing.routed_reporter import RoutedReporter
from kvstore.services.routing.saved_state import SavedDirectory, SavedFile
from kvstore.services.routing.setting_warnings import Setting, SettingWarnings
from kvstore.shared.part_details import ProxyDetails
from kvstore.shared.system import listening, local_instances, sd_notify
from kvstore.shared.system.heartbeat import Heartbeat
lazy from kvstore.services.proxy.plain_http import PlainHttp
lazy from kvstore.services.proxy.status import StatusServer

if TYPE_CHECKING:
    from kvstore.services.certificates.manager import CertificateManager

STORE_WAIT_S = 2.0
"""The most seconds that the start waits for the routes, and then for the certificates."""
HANDSHAKE_WAIT_S = 30.0
"""The most seconds that HTTPS connections wait for the certificates after a start. Few clients wait longer."""
RESTART_S = 1.0
"""The seconds before a background job that has failed is restarted."""

log = logging.getLogger(__name__)


class StartFailed(Exception):
    """The proxy cannot start. The message is meant for the operator."""


class ProxyServer:
    """A complete proxy in the running event loop. Call stop() even if start() has failed or was canceled."""

    def __init__(self, config: ProxyConfig, client: Client, access_log: AccessLog | None = None) -> None:
        """Raises TlsError if a certificate's files cannot be used."""
        # The first HOST:PORT of each kind, once start() has returned.
        self.address = self.https_address = self.status_address = ""
        self._config, self._client = config, client
        self._certificates: CertificateManager | None = None
        self._saved_certificates: SavedFile | None = None
        tls = Certificates(*config.key_pair).context() if config.key_pair else None
        intercept_plain = None
        if (https := config.https) is not None:
            from kvstore.services.certificates import manager, plain_hosts, selection

            self._certificates = manager.CertificateManager(
                https.secret,
                https.key_pairs,
                https.authority,
                self._save_certificates,
                plain_hosts.PlainHosts(config.only_service),
            )
            served = self._certificates.served
            if config.state_dir is not None:
                self._saved_certificates = SavedFile(
                    config.state_dir / "certificates.json", served.snapshot, selection.dump, served.take_patch
                )
                self._saved_certificates.restore(served.restore)
            tls = served.listening_context()
            intercept_plain = PlainHttp(self._certificates, self._https_port).intercept
        if tls is not None and config.offers_http2:
            if package := http2.missing_package():
                log.warning("offering only HTTP/1.1, because the package %s is not installed", package)
            else:
                offer_http2(tls)
        self.proxy = BuiltinProxy(config.only_service, config.options, access_log, intercept_plain)
        self._listener = Listener(
            self.proxy,
            config.stop_timeout_s,
            tls,
            config.max_header_bytes,
            max_memory_bytes=config.max_memory_bytes,
            is_supervised=bool(config.ports.inherited or (https and https.ports.inherited)),
            takes_over=config.takes_over,
        )
        self._saved_directory = (
            SavedDirectory(config.state_dir / "directory.json", self._route) if config.state_dir else None
        )
        self._reporter = RoutedReporter()
        reason = "the built-in proxy uses only plain HTTP/1.1 toward instances"
        self._warnings = SettingWarnings({Setting.TLS: reason, Setting.HTTP2: reason, Setting.TCP: reason})
        self._store_check = StoreCheck(client, _followed_prefixes(config))
        self._cleanup = contextlib.AsyncExitStack()
        self._certificate_job: asyncio.Task[None] | None = None
        self._deferred_accept: asyncio.Task[None] | None = None
        self._have_hosts_changed = False

    async def start(self) -> None:
        """Returns once the proxy accepts connections. Raises StartFailed."""
        heartbeat = Heartbeat(self.problem, self._details)
        self._spawn("heartbeat", heartbeat.run)
        if sd_notify.watchdog_s():
            self._spawn("store check", self._store_check.run)
        self._spawn("routing reports", partial(self._reporter.run, self._client))
        if self._saved_certificates is not None:
            self._spawn("saved certificates", self._saved_certificates.run)
        if self._certificates is not None:
            self._certificate_job = self._spawn("certificates", partial(self._certificates.run, self._client))
        watcher = await self._follow_store()
        if self._saved_directory is not None:
            self._saved_directory.restore()
            self._spawn("saved routes", self._saved_directory.file.run)
        if (channel := local_instances.inherited()) is not None:
            self._cleanup.enter_context(channel)
            self._spawn("local instances", partial(watcher.follow_announcer, channel))
        # A full collection would pause all requests to visit every site. No connection exists yet, so none is frozen.
        gc.freeze()
        await self._serve_status()
        await self._serve()
        heartbeat.set_ready()

    async def delay_stop(self) -> None:
        """Keeps serving for the stop delay while /ready fails, so that a load balancer turns to other proxies first.
        Clients are made to reconnect, because a TCP load balancer cannot move their connections. Call stop() next."""
        if delay_s := self._config.stop_delay_s:
            log.info("/ready now fails; serving for another %g s, or until a second signal", delay_s)
            self.proxy.is_stopping = True
            await asyncio.sleep(delay_s)
            for connection in self.proxy.connections:  # HTTP/1.1 connections have closed after each response.
                if connection.has_responded:
                    connection.retire()

    async def stop(self) -> None:
        """Drains the connections, and then stops following the store. May be called again."""
        if self._certificate_job is not None:
            self._certificate_job.cancel()  # Another proxy can take over the orders while this one drains.
        if self._deferred_accept is not None:
            self._deferred_accept.cancel()
        async with self._cleanup:
            await self._listener.stop()

    def problem(self) -> str:
        """Returns why the proxy cannot do all of its work now and what the operator should do, or ""."""
        if self._certificates is not None and self._certificates.has_wrong_secret:
            return "cannot decrypt the private keys in the store: pass the --secret-file of the other proxies"
        files = (self._saved_certificates, self._saved_directory.file if self._saved_directory else None)
        disk_problem = next((file.problem for file in files if file and file.problem), "")
        file_problem = self._certificates.file_problem if self._certificates else ""
        return resource_problem(self.proxy) or self._store_check.problem or disk_problem or file_problem

    def _details(self) -> ProxyDetails:
        """Returns the data for `kvctl status`."""
        has_https = self._config.https is not None
        if not self._listener.address:
            return ProxyDetails(has_https)
        return ProxyDetails(
            has_https,
            sites=served_sites(self.proxy),
            unusable=unusable_instances(self.proxy),
            responses=recent_responses(self.proxy, time.monotonic()),
            boot=address_guard.own_guard().boot,
        )

    async def _follow_store(self) -> DirectoryWatcher:
        """Starts following the directory, and waits for the store's first responses."""
        config = self._config
        only = [config.only_service] if config.only_service else []
        watcher = DirectoryWatcher(
            self._client,
            self._update,
            only,
            on_planned_stop=self.proxy.options.planned_stops.add,
            keep_s=config.keep_empty_s,
            before_listed=self._amend,
            enforces_access=True,
        )
        watcher.report_drains(self.proxy.request_counts)
        self._spawn("directory", watcher.run)
        await _wait_briefly(watcher.listed)
        if config.takes_over and not watcher.listed.is_set():
            # The kernel would divide new connections between the old proxy and this one, which has no instances.
            log.warning("not accepting connections until the store has responded")
            await watcher.listed.wait()
        if self._certificates is not None and watcher.listed.is_set():
            await _wait_briefly(self._certificates.mirror.listed)
            if self._certificates.has_wrong_secret:
                raise StartFailed("cannot serve HTTPS with this proxy's secret")
        return watcher

    def _amend(self, service: str, instances: Sequence[instance.Instance]) -> None:
        if self._saved_directory is not None:
            self._saved_directory.amend(service, instances)

    def _update(self, directory: Directory, changed: Set[str]) -> None:
        (self._saved_directory.update if self._saved_directory else self._route)(directory, changed)
        self._reporter.update(directory, changed)
        self._reporter.settled()
        self._warnings.update(directory, changed)
        if self._certificates is not None and self._have_hosts_changed:
            self._have_hosts_changed = False
            self._certificates.hosts_changed()

    def _route(self, directory: Directory, changed: Set[str]) -> None:
        """Applies a directory from the store or from the saved state. Only the former may cause orders."""
        self.proxy.update(directory, changed)
        if self._certificates is not None:
            plain_hosts = self._certificates.plain_hosts
            self._have_hosts_changed |= plain_hosts.update(directory.routes, directory.services, changed)

    async def _serve_status(self) -> None:
        if self._config.status_ports is None:
            return

        sockets = self._open(self._config.status_ports, takes_over=False)
        status = StatusServer(self.proxy, self._certificates.statuses if self._certificates else None)
        self._cleanup.push_async_callback(status.stop)
        await status.start(sockets)
        self.status_address = status.address

    async def _serve(self) -> None:
        config = self._config
        sockets = self._open(config.ports, config.takes_over)
        if sockets:
            self.address = instance.join_address(*sockets[0].getsockname()[:2])
        if config.https is None or self._certificates is None:
            await self._listener.start(sockets)
        else:
            tls_sockets = self._open(config.https.ports, config.takes_over)
            known, answered = self._certificates.served.records, self._certificates.mirror.answered
            # Saved certificates are served immediately, because the store may be down.
            defer = not (answered.is_set() or known.issued or known.supplied or known.withdrawn)
            await self._listener.start(tls_sockets, sockets, defer=defer)
            if defer:
                self._deferred_accept = self._spawn(
                    "HTTPS", partial(self._accept_after, answered, tls_sockets)
                )
            self.https_address = self._listener.address
            self._certificates.is_listening.set()

    async def _accept_after(self, event: asyncio.Event, sockets: list[socket.socket]) -> None:
        await _wait_briefly(event, HANDSHAKE_WAIT_S)
        await self._listener.accept(sockets)

    def _open(self, ports: Ports, takes_over: bool) -> list[socket.socket]:
        try:
            sockets = ports.inherited or listening.listen(ports.addresses, takes_over=takes_over)
        except OSError as error:
            addresses = ", ".join(
                instance.join_address(*address).removeprefix(listening.ALL_ADDRESSES)
                for address in ports.addresses
            )
            raise StartFailed(f"cannot listen on {addresses}: {error.strerror or error}") from None
        return [self._cleanup.enter_context(sock) for sock in sockets]

    def _https_port(self) -> int:
        return instance.split_address(self._listener.address)[1]

    def _save_certificates(self) -> None:
        if self._saved_certificates is not None:
            self._saved_certificates.changed()

    def _spawn(self, name: str, job: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        task = asyncio.create_task(_keep_running(name, job), name=name)
        self._cleanup.push_async_callback(_cancel, task)
        return task


def _followed_prefixes(config: ProxyConfig) -> list[bytes]:
    prefixes = [records.ROOT.encode()] if config.https else []
    if config.only_service:
        return [*prefixes, instance.prefix(config.only_service)]
    return [*prefixes, instance.ROOT.encode(), ROUTES_ROOT.encode()]


async def _keep_running(name: str, job: Callable[[], Awaitable[None]]) -> None:
    """Restarts a job after any error, such as a lack of memory or descriptors, because no job is worth the sites."""
    task = asyncio.current_task()
    while task is not None and not task.cancelling():
        try:
            return await job()
        except Exception:
            log.exception("the job %r has failed; restarting it", name)
        await asyncio.sleep(RESTART_S)


async def _cancel(task: asyncio.Task[None]) -> None:
    if not task.cancelling():  # A second cancellation would interrupt the task's cleanup.
        task.cancel()
    await asyncio.wait([task])


async def _wait_briefly(event: asyncio.Event, timeout_s: float | None = None) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s or STORE_WAIT_S):
            await event.wait()
