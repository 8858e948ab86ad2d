"""Decides when a member starts read processes, and which connections it lends them."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import asdict

from kvstore import log
from kvstore.member.api.context import Context
from kvstore.member.readers import cores
from kvstore.member.readers.channel import RANGE, UNKNOWN_INDEX, Settings
from kvstore.member.readers.child import Child, can_lend
from kvstore.transport.wire.protocol import Shared, WireProtocol

BUSY_ABOVE = 0.75
READING_ABOVE = 0.25
"""Shares of the event loop's time: of all work, and of reads."""
GET_S = 0.000_01  # about what a get takes, which is not measured
BUSY_FOR_S = 0.25
"""Before anything is moved. A connection must have made only ranges for as long."""
IDLE_CORES_MIN = 0.4
PROCESS_BYTES = 256 << 20
"""Of memory for the member and for each process. One takes some 40 MiB, and the replies that it has begun."""
LENT_AT_ONCE = 32
UNEVEN = 1.25  # times the mean number of connections
BACKOFF_S = 10.0


class ReadPool:
    def __init__(self, context: Context, servers: Sequence[Shared]) -> None:
        self._context = context
        self._servers = servers
        self._count_max = min(
            context.config.max_read_processes, context.machine.memory_bytes // PROCESS_BYTES - 1
        )
        self.children: list[Child] = []
        self._applied_fd: int | None = None
        self._looked_at, self._work_s, self._reading_s = context.now(), 0.0, 0.0
        self._busy_since: tuple[float, float] | None = None  # and the cores' idle seconds then
        self._start_after = 0.0

    def tick(self) -> None:
        for child in self.children:
            child.tick()
        context, now = self._context, self._context.now()
        if self._count_max <= 0 or not self._is_busy_with_reads(now) or not can_lend(context):
            self._busy_since = None
        elif self._busy_since is None:
            self._busy_since = now, cores.idle_seconds()
        elif now - self._busy_since[0] >= BUSY_FOR_S:
            (began, idle_before), idle_s = self._busy_since, cores.idle_seconds()
            self._busy_since = now, idle_s
            self._spread(now, (idle_s - idle_before) / (now - began))

    def _is_busy_with_reads(self, now: float) -> bool:
        """Since the last tick. Reads of the processes count too."""
        context = self._context
        passed, work_s = now - self._looked_at, time.thread_time()
        reading_s = context.machine.meter.ranges * GET_S + context.long_calls.seconds
        is_busy = (
            work_s - self._work_s > BUSY_ABOVE * passed
            and reading_s - self._reading_s > READING_ABOVE * passed
        )
        self._looked_at, self._work_s, self._reading_s = now, work_s, reading_s
        return is_busy

    def _spread(self, now: float, idle_cores: float) -> None:
        """Gives all the same number of active connections that only read. Starts a process if that is not enough."""
        ready = {child: child.active_count for child in self.children if child.is_ready}
        may_start = (
            idle_cores >= IDLE_CORES_MIN
            and len(ready) == len(self.children) < self._count_max
            and now >= self._start_after
        )
        if not (ready or may_start):
            return
        since = now - BUSY_FOR_S
        own: list[WireProtocol] = [
            each for server in self._servers for each in server.connections if each.only_calls(RANGE, since)
        ]
        fullest = max(ready, key=ready.__getitem__, default=None)
        if (
            fullest is not None
            and ready[fullest] > UNEVEN * (sum(ready.values()) + len(own)) / (len(ready) + 1) + 1
        ):
            fullest.recall()  # to be divided anew
            return
        for _ in range(LENT_AT_ONCE if ready else 0):
            child = min(ready, key=ready.__getitem__)
            if ready[child] >= len(own):
                break
            ready[child] += 1
            child.lend(own.pop())
            may_start = False
        if own and may_start and cores.allowed_cores() >= len(self.children) + 1 + IDLE_CORES_MIN:
            self._start()

    def _start(self) -> None:
        context, shared = self._context, self._servers[0]
        machine, metrics = context.machine, shared.call_metrics
        try:
            settings = Settings(
                database=machine.path,
                map_bytes=machine.map_bytes,
                cluster_id=context.cluster_id,
                member_id=context.member_id,
                limits=asdict(shared.limits),
                exact_metrics=metrics.exact,
                slow_call_s=metrics.slow_after_s,
                slow_read_s=machine.meter.slow_apply_s,
                applied_fd=self._share_applied_index(),
            )
            self.children.append(Child(context, metrics, settings, self._ended))
        except OSError as problem:
            self._start_after = context.now() + BACKOFF_S
            log.warn("cannot start a read process", error=str(problem))
        else:
            log.info("reads keep this member busy: starting a process for them", processes=len(self.children))

    def _share_applied_index(self) -> int:
        """The descriptor of memory that has it. Raises OSError."""
        if self._applied_fd is None:
            import mmap  # late, because an idle member does not need it

            descriptor = os.memfd_create("applied-index")
            os.ftruncate(descriptor, 8)
            shared = memoryview(mmap.mmap(descriptor, 8)).cast("q")

            def applied(index: int) -> None:
                shared[0] = index

            applied(self._context.machine.applied_index)
            self._context.machine.on_apply = applied
            # A new member may acknowledge writes before this one has applied that it exists.
            self._context.driver.on_config.append(lambda *_: applied(UNKNOWN_INDEX))
            self._applied_fd = descriptor
        return self._applied_fd

    def _ended(self, child: Child) -> None:
        self.children.remove(child)
        if not child.was_idle:
            self._start_after = self._context.now() + BACKOFF_S
        self._context.machine.release_dead_readers()

    def close(self) -> None:
        """The member stops. Its processes end with it at the latest."""
        self._count_max = 0
        for child in self.children:
            child.end()
