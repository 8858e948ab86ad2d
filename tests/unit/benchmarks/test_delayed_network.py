"""The delayed network of the benchmarks, with sockets in place of interfaces."""

import socket
import threading
import time
from array import array

from benchmarks.harness.delayed_network import forward

DELAY_S = 0.02


def test_frames_arrive_late_and_only_where_they_are_sent():
    pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(3)]
    machines = [other for _, other in pairs]
    interfaces = [one.detach() for one, _ in pairs]  # open as long as the thread lives
    for machine in machines:
        machine.settimeout(20)
    delays = memoryview(array("d", [DELAY_S, 0.0, 0.0]))
    threading.Thread(target=forward, args=(interfaces, delays), daemon=True).start()
    to_second, to_all = b"\x02\0\0\0\0\1 hello", b"\xff" * 6 + b" who is there"
    began = time.perf_counter()
    machines[0].send(to_second)
    assert machines[1].recv(100) == to_second
    assert time.perf_counter() - began >= DELAY_S
    machines[0].send(to_all)
    assert [machines[1].recv(100), machines[2].recv(100)] == [to_all, to_all]
