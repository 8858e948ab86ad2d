"""A network that delays packets: python -m benchmarks.harness.delayed_network FILE INTERFACE...

FILE holds a delay in seconds for each interface, as doubles, and may change while the network runs. A packet is delayed
by the larger of its sender's and its receiver's delay.

The program creates the TAP interfaces, which may then be moved into other namespaces, and forwards frames between them.
The last byte of an interface's MAC address must be its index in the list. `tc netem` would do the same, but many
kernels are built without it.
"""

import contextlib
import fcntl
import heapq
import itertools
import mmap
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TAP, IFF_NO_PI = 2, 0x1000
FRAME_BYTES = 1 << 16


def open_tap(name):
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return descriptor


def forward(taps, delays):
    """Forwards each frame between the interfaces after its delay. Never returns."""
    waiting = []  # a heap of (due, number, the receiver, the frame)
    numbers = itertools.count()
    clock = time.perf_counter
    while True:
        wait_s = max(0.0, waiting[0][0] - clock()) if waiting else None
        readable, _, _ = select.select(taps, (), (), wait_s)
        now = clock()
        for tap in readable:
            frame = os.read(tap, FRAME_BYTES)
            is_broadcast, sender = frame[0] & 1, taps.index(tap)
            for target in range(len(taps)) if is_broadcast else (frame[5],):
                if target != sender:
                    due = now + max(delays[sender], delays[target])
                    heapq.heappush(waiting, (due, next(numbers), taps[target], frame))
        while waiting and waiting[0][0] <= clock():
            _, _, receiver, frame = heapq.heappop(waiting)
            with contextlib.suppress(OSError):  # an interface that is down
                os.write(receiver, frame)


def main():
    taps = [open_tap(name) for name in sys.argv[2:]]
    # Real-time priority keeps busy members from delaying packets further.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)
    with open(sys.argv[1], "rb") as file:
        forward(taps, memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("d"))


if __name__ == "__main__":
    main()
