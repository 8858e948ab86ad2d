"""The kernel reports what a client has not read, and for how long."""

import socket
import sys
from types import SimpleNamespace

import pytest

from kvstore.shared.system.send_queue import send_queue
from tools.launcher.waiting import wait_for


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports its send queue")
def test_the_queue_stalls_while_the_client_does_not_read():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as sock,
    ):
        transport = SimpleNamespace(get_extra_info=lambda name: sock)
        sock.setblocking(False)
        size = sock.send(bytes(50 << 20))
        wait_for(lambda: send_queue(transport)[1] > 0.3, "a stall")
        assert 0 < send_queue(transport)[0] < size
        while size:
            size -= len(client.recv(size))
        wait_for(lambda: send_queue(transport)[0] == 0, "an empty queue")
