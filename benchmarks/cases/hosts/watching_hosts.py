"""A process that simulates thousands of hosts, each of which watches a service on a separate connection.

    python -m benchmarks.cases.hosts.watching_hosts '{"endpoint": "127.0.0.1:23790", "count": 10000}'

It uses plain sockets, because an event loop's objects would cost more than the server that is measured. It prints a
line when all watches are created. Each line on stdin is a text that the value of an upcoming event will contain. The
process responds with the monotonic time, in seconds, at which the last host received that event.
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
BATCH_SIZE = 200  # connections that are opened together; fewer than a server's listen backlog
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
            sock = socket.create_connection(self._address)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(self._opening)
            self._sockets[sock.fileno()] = sock
            self._poll.register(sock.fileno(), select.EPOLLIN)
            waiting.add(sock.fileno())
        received = dict.fromkeys(waiting, b"")
        while waiting:
            for descriptor in self._readable():
                received[descriptor] += self._read(descriptor)
                if _has_message(received[descriptor]):
                    waiting.discard(descriptor)

    def wait_for_text(self, text):
        """Waits until every host has received the text. Returns the time."""
        waiting, tails = set(self._sockets), dict[int, bytes]()
        while waiting:
            for descriptor in self._readable():
                data = tails.pop(descriptor, b"") + self._read(descriptor)
                if text in data:
                    waiting.discard(descriptor)
                else:
                    tails[descriptor] = data[-len(text) :]
        return time.monotonic()

    def _readable(self):
        events = self._poll.poll(LIMIT_S, 1024)
        if not events:
            raise TimeoutError(f"nothing comes for {LIMIT_S:g} s")
        return [descriptor for descriptor, _ in events]

    def _read(self, descriptor):
        data = self._sockets[descriptor].recv(READ_BYTES)
        if not data:
            raise ConnectionError("the server has closed a connection")
        return data


def _has_message(data):
    """Returns whether `data`, all that a server has sent so far, contains a complete DATA frame."""
    offset = 0
    while len(data) - offset >= 9:
        size, kind = int.from_bytes(data[offset : offset + 3], "big"), data[offset + 3]
        if kind == 0 and size:  # 0 is DATA, and a frame header has 9 bytes
            return len(data) >= offset + 9 + size
        offset += 9 + size
    return False


def main(options):
    hosts = Hosts(options["endpoint"])
    for done in range(0, options["count"], BATCH_SIZE):
        hosts.add(min(BATCH_SIZE, options["count"] - done))
    print("watching", flush=True)
    for line in sys.stdin:
        print(hosts.wait_for_text(line.strip().encode()), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
