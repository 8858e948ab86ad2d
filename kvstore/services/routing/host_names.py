"""Resolves the host names of instances, for proxies that accept only IP addresses.

with_ip_addresses() wraps an update function, which then receives only IP addresses. A name is looked up when its
instance appears, and every LOOKUP_INTERVAL_S. Lookups are independent, so an unresponsive name server does not delay
other names.

If a name has several addresses, the first one that accepts a connection is used: `localhost` is 127.0.0.1 and ::1, and
most programs listen on only one of them. The chosen address stays in use as long as the name resolves to it and it
accepts connections, even if the name server returns the addresses in another order.
"""

import asyncio
import concurrent.futures
import contextlib
import hashlib
import logging
import re
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache

from kvstore.catalog.instance import Instance, join_address, split_address
from kvstore.services.routing.differences import changed_slices, difference
from kvstore.services.routing.service_feed import Update

LOOKUP_INTERVAL_S, RETRY_S = 10.0, 1.0
LOOKUP_TIMEOUT_S = 1.0
CONNECT_TIMEOUT_S = 0.25
_IPV4_MAPPED = bytes(10) + b"\xff\xff"

log = logging.getLogger(__name__)

LookUp = Callable[[str], list[str]]  # host name -> IP addresses; exceptions are logged


def at_address(instance: Instance, address: str) -> Instance:
    return instance if address == instance.address else replace(instance, address=address)


def with_ip_addresses(
    pass_on: Update, look_up: LookUp | None = None, convert: Callable[[Instance, str], Instance] = at_address
) -> Update:
    """Returns an update function that passes the instances on with IP addresses in place of host names. `convert`
    combines an instance with its IP:PORT.

    An instance whose name is not resolved yet is left out. If no ready instance would remain, or if this is the first
    update, the update is delayed until the lookups finish, for at most LOOKUP_TIMEOUT_S. Meanwhile the proxy keeps its
    previous instances.
    """
    is_first = True
    previous: list[Instance] = []
    converted: list[Instance | None] = []  # the result for each of `previous`
    previous_ips: dict[str, str] = {}

    def resolve(instances: Sequence[Instance], names: HostNames) -> None:
        nonlocal is_first, previous_ips

        def with_ip(instance: Instance) -> Instance | None:
            address = names.ip_address(instance)
            return convert(instance, address) if address else None

        old, new = changed_slices(previous, instances)
        known = dict(zip(map(id, previous[old]), converted[old], strict=True))
        converted[old] = [known.get(id(one)) or with_ip(one) for one in instances[new]]
        previous[old] = instances[new]
        if previous_ips != names.ip_by_address:
            for index, one in enumerate(instances):
                if previous_ips.get(one.address) != names.ip_by_address.get(one.address):
                    converted[index] = with_ip(one)
            previous_ips = dict(names.ip_by_address)
        resolved = list(filter(None, converted))
        if not names.is_waiting or (not is_first and any(instance.is_ready for instance in resolved)):
            is_first = False
            pass_on(resolved)

    return HostNames(resolve, look_up).update


def with_resolved(
    pass_on: Callable[[Sequence[Instance], Mapping[str, str]], None], look_up: LookUp | None = None
) -> Update:
    """Returns an update function that immediately calls `pass_on` with the unchanged instances and a mapping from each
    resolved HOST:PORT to its IP:PORT. `pass_on` is called again whenever a lookup changes the mapping."""
    return HostNames(lambda instances, names: pass_on(instances, names.ip_by_address), look_up).update


class HostNames:
    """Keeps the IP addresses of one service's host names up to date. Calls changed() when the instances,
    `ip_by_address` or is_waiting have changed."""

    def __init__(
        self, changed: Callable[[Sequence[Instance], HostNames], None], look_up: LookUp | None
    ) -> None:
        self._instances: Sequence[Instance] = ()
        self.ip_by_address: dict[str, str] = {}  # announced HOST:PORT -> IP:PORT, for resolved names only
        self._changed = changed
        self._look_up = look_up or ip_addresses
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._first_lookups: set[str] = set()  # addresses whose first lookup is in progress
        self._lookups: dict[str, asyncio.Future[list[str] | Exception]] = {}
        # For each host, the problems that were logged since the host was last resolved.
        self._logged_problems: dict[str, set[str]] = {}
        self._is_report_scheduled = False

    @property
    def is_waiting(self) -> bool:
        """Whether the first lookup of any name is in progress and has not yet exceeded LOOKUP_TIMEOUT_S."""
        return bool(self._first_lookups)

    def ip_address(self, instance: Instance) -> str | None:
        """Returns the instance's IP:PORT, or None if its host name has not been resolved."""
        return numeric(instance.address) or self.ip_by_address.get(instance.address)

    def update(self, instances: Sequence[Instance]) -> None:
        """Resolves the host names of these instances, and stops resolving all others."""
        # Without lookups, none of the previous instances has a host name.
        unchecked = instances if self._tasks else difference(self._instances, instances)[1]
        named_addresses = {instance.address for instance in unchecked if not numeric(instance.address)}
        self._instances = list(instances)
        for address in self._tasks.keys() - named_addresses:
            self._tasks.pop(address).cancel()
            self.ip_by_address.pop(address, None)
            self._first_lookups.discard(address)
        for address in sorted(named_addresses - self._tasks.keys()):
            self._first_lookups.add(address)
            self._tasks[address] = asyncio.ensure_future(self._follow(address))
        self._changed(instances, self)

    async def _follow(self, address: str) -> None:
        while True:
            try:
                await self._resolve(address)
            # Any error must be recorded, because the proxy waits for the first result.
            except Exception as error:
                self._failed(address, getattr(error, "strerror", None) or str(error) or repr(error))
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(LOOKUP_INTERVAL_S)

    async def _resolve(self, address: str) -> None:
        """Resolves the address once and records the result. Propagates errors from the lookup."""
        host, port = split_address(address)
        lookup = self._start_lookup(host)
        await asyncio.wait([lookup], timeout=LOOKUP_TIMEOUT_S)
        if not lookup.done():
            self._failed(address, f"no response within {LOOKUP_TIMEOUT_S:g} s")
            await asyncio.wait([lookup])
        result = lookup.result()
        if isinstance(result, Exception):
            raise result
        self._logged_problems.pop(host, None)
        ip_address = await _reachable(result, port, self.ip_by_address.get(address, ""))
        if self.ip_by_address.get(address) != ip_address or address in self._first_lookups:
            self.ip_by_address[address] = ip_address
            self._end_first_lookup(address)

    def _start_lookup(self, host: str) -> asyncio.Future[list[str] | Exception]:
        """Starts a lookup, unless one for this host is running. Each lookup has its own thread, because it cannot be
        cancelled. In the event loop's small thread pool, hanging lookups would block all other lookups and keep the
        process from exiting."""
        if host not in self._lookups:
            result: concurrent.futures.Future[list[str] | Exception] = concurrent.futures.Future()

            def run() -> None:
                try:
                    result.set_result(self._look_up(host))
                except Exception as error:  # _follow logs it
                    result.set_result(error)

            threading.Thread(target=run, name=f"lookup of {host}", daemon=True).start()
            self._lookups[host] = asyncio.wrap_future(result)
            self._lookups[host].add_done_callback(lambda _: self._lookups.pop(host))
        return self._lookups[host]

    def _failed(self, address: str, problem: str) -> None:
        host = split_address(address)[0]
        if problem not in self._logged_problems.setdefault(host, set()):
            self._logged_problems[host].add(problem)
            last = self.ip_by_address.get(address)
            consequence = f"still routing to {last}" if last else "not routing to it until it resolves"
            log.warning("%s cannot be resolved: %s; %s", host, problem, consequence)
        if address in self._first_lookups:
            self._end_first_lookup(address)

    def _end_first_lookup(self, address: str) -> None:
        """Schedules a call of changed(). Names resolved in the same iteration of the event loop share one call."""
        self._first_lookups.discard(address)
        if not self._is_report_scheduled:
            self._is_report_scheduled = True
            asyncio.get_running_loop().call_soon(self._report_change)

    def _report_change(self) -> None:
        self._is_report_scheduled = False
        if self._tasks:  # otherwise the names were removed, and a new HostNames may have replaced this one
            self._changed(self._instances, self)


def identifier(service: str) -> str:
    """Returns a name for the service that is a valid DNS label and is safe in any configuration file. It consists of a
    readable part and a digest, so it is unique even among names that differ only in case or punctuation."""
    readable = re.sub(r"[^a-z0-9]+", "-", service.lower())[:24].strip("-")
    return f"{readable}-{hashlib.sha256(service.encode()).hexdigest()[:20]}"


@lru_cache(maxsize=8192)
def numeric(address: str) -> str:
    """Returns an announced IP:PORT in canonical form, or "" if the host is a name."""
    host, port = split_address(address)
    ip = canonical_ip(host)
    return join_address(ip, port) if ip else ""


def canonical_ip(host: str) -> str:
    """Returns an IP address as the C library formats it, or "" for a host name. The format matters because proxies
    compare addresses as text. An IPv4-mapped IPv6 address (RFC 4291, 2.5.5.2) becomes IPv4, because some proxies cannot
    connect to mapped addresses."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        ip = socket.inet_pton(family, host.partition("%")[0])
    except OSError, ValueError:
        return ""
    if ip.startswith(_IPV4_MAPPED):
        return socket.inet_ntop(socket.AF_INET, ip[len(_IPV4_MAPPED) :])
    return socket.inet_ntop(family, ip)


def ip_addresses(host: str) -> list[str]:
    """Returns the IP addresses of a host name, IPv4 first. Link-local ones are left out, because they are valid only
    together with an interface. Raises OSError or UnicodeError."""
    ips = [str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    usable = dict.fromkeys(canonical_ip(ip) for ip in ips if "%" not in ip)
    if not usable:
        raise OSError("it has only link-local addresses")
    return sorted(usable, key=lambda ip: ":" in ip)


async def _reachable(ips: Sequence[str], port: int, last: str) -> str:
    """Returns the first IP:PORT that accepts a connection. `last` is the address in use, and is tried first. If no
    address accepts a connection, returns `last` if it is still among `ips`, and otherwise the first address."""
    addresses = {join_address(ip, port): ip for ip in ips}
    order = sorted(addresses, key=lambda address: address != last)
    if len(order) > 1:
        for address in order:
            if await _accepts(addresses[address], port):
                return address
    return order[0]


async def _accepts(ip: str, port: int) -> bool:
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(ip, port)
        writer.close()
        return True
    return False
