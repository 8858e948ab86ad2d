"""The clients of the benchmark from ready to routed: which responses count as answers, and which as failures."""

import contextlib
import socket
import threading

import pytest

from benchmarks.cases.routed.client import HttpClient, Load, until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\none"
REFUSED = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno"
CHUNKED = b"HTTP/1.1 502 Bad Gateway\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n"
CLOSE = b""


@contextlib.contextmanager
def proxy(*connections):
    """Sends the given responses, a list for each connection. A connection is closed after its last response. CLOSE
    reads a request and closes the connection without a response."""
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def serve():
            for answers in connections:
                connected, _ = listening.accept()
                with connected:
                    for answer in answers:
                        if not connected.recv(65536) or not answer:
                            break
                        connected.sendall(answer[:20])
                        connected.sendall(answer[20:])

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listening.getsockname()[1]}"
        thread.join(10)


def test_a_connection_is_reused_and_one_that_was_closed_is_replaced():
    with proxy([OK, CHUNKED, OK, REFUSED], [OK, CLOSE], [OK]) as address:
        client = HttpClient(address)
        assert [client.ask() for _ in range(5)] == [200, 502, 200, 503, 200]
        assert client.reconnected == 0
        assert client.ask() == 200
        assert client.reconnected == 1
        client.close()


@pytest.mark.parametrize(("answer", "reason"), [(CLOSE, "without an answer"), (OK[:-1], "during")])
def test_a_new_connection_without_a_whole_response_is_a_failure(answer, reason):
    with proxy([answer]) as address, pytest.raises(ConnectionError, match=reason):
        HttpClient(address).ask()


def test_until_counts_its_requests():
    with proxy([REFUSED], [REFUSED], [OK, OK, CHUNKED]) as address:
        client = HttpClient(address)
        assert until(client.ask, True, 0.0)["asked"] == 3
        assert until(client.ask, False, 0.0)["asked"] == 2
        client.close()


class Script:
    """Returns or raises its items in order, and repeats the last one."""

    reconnected = 2

    def __init__(self):
        self.left = [200, 503, ConnectionResetError("gone"), 200]
        self.used = threading.Event()

    def ask(self):
        answer = self.left.pop(0) if len(self.left) > 1 else self.left[0]
        if len(self.left) == 1:
            self.used.set()
        if isinstance(answer, OSError):
            raise answer
        return answer

    wait = ask

    def close(self):
        pass


def test_load_counts_responses_other_than_200_as_failed():
    script = Script()
    load = Load(lambda: script, 1, 0.001)
    assert script.used.wait(10)
    found = load.end()
    assert found["failures"] == ["status 503", "ConnectionResetError: gone"]
    assert found["failed"] == 2
    assert found["reconnected"] == 2
    assert found["ok"] >= 1
