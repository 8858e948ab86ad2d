"""The client of the benchmark `routed`: which responses count as served, and which as rejected."""

import contextlib
import socket
import threading

import pytest

from benchmarks.cases.routed.client import HttpClient

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\none"
REJECTED = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno"
CHUNKED = b"HTTP/1.1 502 Bad Gateway\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n"
CLOSE = b""


@contextlib.contextmanager
def proxy(*connections):
    """Sends the given responses, a list for each connection. A connection is closed after its last response. CLOSE
    reads a request and closes the connection without a response."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve():
            for responses in connections:
                connection, _ = listener.accept()
                with connection:
                    for response in responses:
                        if not connection.recv(65536) or not response:
                            break
                        connection.sendall(response[:20])
                        connection.sendall(response[20:])

        thread = threading.Thread(target=serve)
        thread.start()
        yield HttpClient(listener.getsockname()[1], "shop.example")
        thread.join(10)


def test_a_connection_is_reused_until_the_proxy_closes_it():
    with proxy([OK, CHUNKED, OK, REJECTED], [OK]) as client, contextlib.closing(client):
        assert [client.status() for _ in range(5)] == [200, 502, 200, 503, 200]


@pytest.mark.parametrize("response", [CLOSE, OK[:-1], CHUNKED[:-2]])
def test_an_incomplete_response_has_no_status(response):
    with proxy([response]) as client:
        assert client.status() == 0


def test_waiting_ends_at_the_first_complete_response_of_the_expected_kind():
    with proxy([REJECTED], [OK[:-1]], [OK, OK, CLOSE], [CHUNKED, OK, REJECTED]) as client:
        client.wait(served=True)
        assert client.status() == 200
        client.wait(served=False)
        assert [client.status(), client.status()] == [200, 503]
