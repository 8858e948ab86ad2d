"""An HTTP client that sends requests through a proxy.

It is a process of its own with blocking sockets. So it needs little CPU, and no event loop delays its measured times.

    python -m benchmarks.cases.routed.client HOST:PORT [--connections N] [--pause MS]

It reads commands from stdin, and answers each with a line of JSON:

    served   sends requests until the status is 200: {"at": time of that answer, "asked": number of requests}
    refused  sends requests until the status is not 200
    begin    starts N connections that send requests continuously, with a pause of MS between them
    end      stops them: {"ok": …, "failures": [reason, …], "reconnected": …}

Times are nanoseconds of the monotonic clock. If the proxy closes a kept connection before the first byte of an
answer, the request is repeated once on a new connection, as HTTP clients do (RFC 9112, 9.3.1). This counts as
reconnected, and as a failure only if the second attempt fails too.
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

SERVED = 200
TIMEOUT_S = 10.0
FAILURES_KEPT = 20


class Closed(Exception):
    """The connection was closed before the first byte of an answer."""


class Client(Protocol):
    reconnected: int

    def ask(self) -> int:
        """Sends a request and returns the status. Raises OSError."""

    def wait(self) -> int:
        """Sends a request like ask(). It may wait until there is an instance, if the client supports that."""

    def close(self) -> None: ...


class HttpClient:
    """One keep-alive connection."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._to = (host, int(port))
        self._request = f"GET / HTTP/1.1\r\nHost: {address}\r\n\r\n".encode()
        self._socket: socket.socket | None = None
        self.reconnected = 0

    def ask(self) -> int:
        """Sends a request and returns the status. Raises OSError."""
        if self._socket is not None:
            try:
                return self._send_once(self._socket)
            except (Closed, ConnectionError):
                self.reconnected += 1
                self.close()
        self._socket = socket.create_connection(self._to, TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            return self._send_once(self._socket)
        except Closed:
            self.close()
            raise ConnectionError("closed without an answer") from None
        except OSError:
            self.close()
            raise

    def wait(self) -> int:
        return self.ask()

    def _send_once(self, connected: socket.socket) -> int:
        connected.sendall(self._request)
        data = connected.recv(65536)
        if not data:
            raise Closed
        while b"\r\n\r\n" not in data:
            data += self._receive_more(connected)
        head, _, body = data.partition(b"\r\n\r\n")
        fields = head.lower().split(b"\r\n")
        length = next((int(one[15:]) for one in fields if one.startswith(b"content-length:")), None)
        if length is None:
            is_done: Callable[[bytes], bool] = lambda got: got.endswith(b"0\r\n\r\n")  # noqa: E731 - chunked
        else:
            wanted = length
            is_done = lambda got: len(got) >= wanted  # noqa: E731
        while not is_done(body):
            body += self._receive_more(connected)
        if b"connection: close" in fields:
            self.close()
        return int(head[9:12])

    def _receive_more(self, connected: socket.socket) -> bytes:
        data = connected.recv(65536)
        if not data:
            raise ConnectionError("closed during an answer")
        return data

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def until(ask: Callable[[], int], is_served: bool, pause_s: float) -> dict[str, int]:
    asked = 0
    while True:
        asked += 1
        try:
            status = ask()
        except OSError:
            status = 0
        if (status == SERVED) is is_served:
            return {"at": time.monotonic_ns(), "asked": asked}
        time.sleep(pause_s)


class Load:
    """Several clients that send requests continuously."""

    def __init__(self, make: Callable[[], Client], connections: int, pause_s: float) -> None:
        self._make = make
        self._pause_s = pause_s
        self._is_over = False
        self.ok = 0
        self.reconnected = 0
        self.failures: list[str] = []
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._run_client, daemon=True) for _ in range(connections)]
        for thread in self._threads:
            thread.start()

    def _run_client(self) -> None:
        client = self._make()
        ok, failures = 0, []
        while not self._is_over:
            try:
                status = client.ask()
                if status == SERVED:
                    ok += 1
                else:
                    failures.append(f"status {status}")
            except OSError as problem:
                failures.append(f"{type(problem).__name__}: {problem}")
            time.sleep(self._pause_s)
        client.close()
        with self._lock:
            self.ok += ok
            self.failures += failures
            self.reconnected += client.reconnected

    def end(self) -> dict[str, Any]:
        self._is_over = True
        for thread in self._threads:
            thread.join()
        return {
            "ok": self.ok,
            "failed": len(self.failures),
            "failures": self.failures[:FAILURES_KEPT],
            "reconnected": self.reconnected,
        }


def serve(make: Callable[[], Client], options: argparse.Namespace) -> None:
    """Carries out the commands on stdin until it ends."""
    pause_s = options.pause / 1e3
    client = make()
    load: Load | None = None
    for line in sys.stdin:
        answer: dict[str, Any] = {}
        match line.strip():
            case "served":
                answer = until(client.wait, True, pause_s)
            case "refused":
                answer = until(client.ask, False, pause_s)
            case "begin":
                load = Load(make, options.connections, pause_s)
            case "end" if load is not None:
                answer = load.end()
        print(json.dumps(answer), flush=True)


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser()
    made.add_argument("address")
    made.add_argument("--connections", type=int, default=4)
    made.add_argument("--pause", type=float, default=0.2)
    return made


if __name__ == "__main__":
    given = parser().parse_args()
    serve(lambda: HttpClient(given.address), given)
