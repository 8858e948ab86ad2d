"""Sends HTTPS requests continuously to the proxy on an emulated host, and records each outcome. Nothing is retried."""

import contextlib
import ctypes
import http.client
import itertools
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tools.launcher.waiting import wait_for

PAUSE_S = 0.05
TIMEOUT_S = 40.0
CLONE_NEWNET = 0x40000000


class Visit(NamedTuple):
    """One request. If there was no response, `status` is 0 and `text` is the error."""

    site: str
    method: str
    status: int
    text: str
    connected_at: float
    started_at: float
    ended_at: float


def _threads(hosts, count):
    """Returns an executor whose threads are in the network namespace of the first host."""

    def enter():
        with open(f"/proc/{hosts.first.pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0

    return ThreadPoolExecutor(count, initializer=enter)


class _Connection(http.client.HTTPConnection):
    def __init__(self, hosts, site, address="127.0.0.1"):
        super().__init__(site)
        self._address = address
        self._tls = ssl.create_default_context(cafile=hosts.pebble.root)
        self.connected_at = 0.0

    def connect(self):
        self.connected_at = time.monotonic()
        with socket.create_connection((self._address, 443), TIMEOUT_S) as plain:
            self.sock = self._tls.wrap_socket(plain, server_hostname=self.host)


def visiting(hosts, *sites):
    """Yields a growing list of visits. Each site gets GETs and POSTs, on both new and persistent connections."""
    return _visiting(hosts, list(itertools.product(sites, ("GET", "POST"), (False, True))))


def posting(hosts, site, host, duration_s):
    """Yields a growing list of POSTs through the proxy of `host`, on both new and persistent connections. The visitors
    start at intervals, so that requests that take `duration_s` are always at different stages."""
    count = 8
    kinds = [(site, "POST", bool(n % 2), host.address, duration_s * n / count) for n in range(count)]
    return _visiting(hosts, kinds)


@contextlib.contextmanager
def _visiting(hosts, kinds):
    visits, stop = [], threading.Event()

    def visit(site, method, is_persistent, address="127.0.0.1", delay_s=0.0):
        stop.wait(delay_s)
        with contextlib.closing(_Connection(hosts, site, address)) as connection:
            while not stop.wait(PAUSE_S):
                started_at = time.monotonic()
                try:
                    connection.request(method, "/", b"order" if method == "POST" else None)
                    with connection.getresponse() as response:
                        status, text = response.status, response.read().decode()
                except (OSError, http.client.HTTPException) as error:
                    status, text = 0, repr(error)
                visits.append(
                    Visit(site, method, status, text, connection.connected_at, started_at, time.monotonic())
                )
                if not (is_persistent and status):
                    connection.close()

    with _threads(hosts, len(kinds)) as threads:
        visitors = [threads.submit(visit, *kind) for kind in kinds]
        try:
            yield visits
        finally:
            stop.set()
    for visitor in visitors:
        visitor.result()


def wait_served(hosts, visits, site, prefix="", count=1):
    """Waits until new requests have reached `count` different containers whose host names begin with `prefix`."""
    first, now = len(visits), time.monotonic()

    def is_served():
        texts = {each.text for each in visits[first:] if each.site == site and each.started_at > now}
        return sum(text.startswith(f"served by {prefix}") for text in texts) >= count

    wait_for(is_served, lambda: f"{site} from {count} of {prefix!r}: {visits[-4:]}\n{hosts.log()}", 60)


@contextlib.contextmanager
def event_stream(hosts, site):
    """Keeps a streaming response open."""
    with _threads(hosts, 1) as threads, contextlib.closing(_Connection(hosts, site)) as connection:
        threads.submit(connection.request, "GET", "/events").result()
        with connection.getresponse() as response:
            assert response.read(5) == b"data:"
            yield
