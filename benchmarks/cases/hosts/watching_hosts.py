"""Hosts that watch a service, each on a connection of its own: a process that plays thousands of them.

    python -m benchmarks.cases.hosts.watching_hosts '{"endpoint": "127.0.0.1:23790", "count": 10000}'

It uses plain sockets, because an event loop's objects would cost more than the server that is measured. It prints a
line when all watches are created. For each line on stdin, a text in the value of a coming event, it answers with the
time at which the last host had received that event, in monotonic seconds.
"""

from __future__ import annotations

import json
import select
import socket
import sys
import time

from benchmarks.cases.hosts.instances import instance
from benchmarks.cases.watch import WATCH
from benchmarks.harness.raw_client import opening
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest
from kvstore.shared.instance import prefix

SERVICE = instance(0, 0).service
AT_ONCE = 200  # connections that wait for their watch: below what servers keep in their backlog
READ_BYTES = 1 << 16
LIMIT_S = 100.0


class Hosts:
    def __init__(self, endpoint):
        host, port = endpoint.rsplit(":", 1)
        self._address = host, int(port)
        start = prefix(SERVICE)
        create = WatchCreateRequest(key=start, range_end=start[:-1] + b"0")
        self._opening = opening(endpoint, WATCH, WatchRequest(create_request=create).SerializeToString())
        self._sockets = {}
        self._poll = select.epoll()

    def add(self, count):
        """Opens `count` more watches, and returns when they are created."""
        waiting = set()
        for _ in range(count):
            one = socket.create_connection(self._address)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            one.sendall(self._opening)
            self._sockets[one.fileno()] = one
            self._poll.register(one.fileno(), select.EPOLLIN)
            waiting.add(one.fileno())
        received = dict.fromkeys(waiting, b"")
        while waiting:
            for number in self._readable():
                received[number] += self._read(number)
                if _has_message(received[number]):
                    waiting.discard(number)

    def hear(self, text):
        """Waits until every host has received the text. Returns the time."""
        waiting, ends = set(self._sockets), dict[int, bytes]()
        while waiting:
            for number in self._readable():
                data = ends.pop(number, b"") + self._read(number)
                if text in data:
                    waiting.discard(number)
                else:
                    ends[number] = data[-len(text) :]
        return time.monotonic()

    def _readable(self):
        found = self._poll.poll(LIMIT_S, 1024)
        if not found:
            raise TimeoutError(f"nothing comes for {LIMIT_S:g} s")
        return [number for number, _ in found]

    def _read(self, number):
        data = self._sockets[number].recv(READ_BYTES)
        if not data:
            raise ConnectionError("the server has closed a connection")
        return data


def _has_message(data):
    """Whether there is a DATA frame in what a server has sent from the start."""
    at = 0
    while len(data) - at >= 9:
        size, kind = int.from_bytes(data[at : at + 3], "big"), data[at + 3]
        if kind == 0 and size:
            return len(data) >= at + 9 + size
        at += 9 + size
    return False


def main(options):
    hosts = Hosts(options["endpoint"])
    for done in range(0, options["count"], AT_ONCE):
        hosts.add(min(AT_ONCE, options["count"] - done))
    print("watching", flush=True)
    for line in sys.stdin:
        print(hosts.hear(line.strip().encode()), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
