"""The delayed network of the benchmarks, with sockets in place of interfaces."""

import socket
import threading
import time
from array import array

from benchmarks.harness.delayed_network import forward

DELAY_S = 0.02


def test_frames_arrive_late_and_only_where_they_are_sent(request):
    pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(3)]
    hosts = [host_end for _, host_end in pairs]
    interfaces = [end.detach() for end, _ in pairs]  # they must stay open for the thread
    for host in hosts:
        host.settimeout(20)
        request.addfinalizer(host.close)
    delays = memoryview(array("d", [DELAY_S, 0.0, 0.0]))
    threading.Thread(target=forward, args=(interfaces, delays), daemon=True).start()
    # An Ethernet frame begins with the MAC address of its destination.
    to_second, to_all = b"\x02\0\0\0\0\1 hello", b"\xff" * 6 + b" who is there"
    began = time.perf_counter()
    hosts[0].send(to_second)
    assert hosts[1].recv(100) == to_second
    assert time.perf_counter() - began >= DELAY_S
    hosts[0].send(to_all)
    assert [hosts[1].recv(100), hosts[2].recv(100)] == [to_all, to_all]
