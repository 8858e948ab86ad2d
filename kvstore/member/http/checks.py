"""Probes: /health as in etcd, /livez and /readyz as for Kubernetes, and /writez, which etcd does not have.

    livez    this member can read its state; if not, restart it
    readyz   this member also reaches a quorum, is not a learner awaiting promotion, and has no known corruption
    writez   this member would accept a write: it has space, and its log and disk work. The probe writes no keys.

A check returns "" or the reason of its failure. The checks of a probe run concurrently.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvstore import errors
from kvstore.member.http.pages import Page, Query, Route, json_page
from kvstore.pb.etcdserverpb_pb2 import AlarmType, RangeRequest
from kvstore.shared import disk_sync
from kvstore.shared.meters import HealthMeter
from raft.membership import voters_of

if TYPE_CHECKING:
    from kvstore.member.api.context import Context

Check = Callable[[], Awaitable[str]]
STALL_TIMEOUT_S = 2.0  # without progress for this long, the log or the disk counts as stalled
POLL_INTERVAL_S = 0.02
PROBE_BYTES = b"\0" * 4096
_ONE_KEY = RangeRequest(key=b"\0", keys_only=True, limit=1, serializable=True)


class Checks:
    """Implements the individual health checks, and groups them into probes."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._meter = context.health
        self._disk_probe: asyncio.Future[None] | None = None

    def routes(self) -> list[Route]:
        probes = {
            "/livez": "serializable_read",
            "/readyz": "data_corruption serializable_read linearizable_read non_learner",
            "/writez": "leader space data_corruption quorum log disk",
        }
        routes = [Route("/health", self.health)]
        for root, names in probes.items():
            routes += probe_routes(root, {name: getattr(self, name) for name in names.split()}, self._meter)
        return routes

    async def health(self, query: Query) -> Page:
        """Reports healthy if no alarm is active, there is a leader, and a linearizable read succeeds.
        ?serializable=true checks only this member."""
        excluded_names, is_serializable = (
            query.get("exclude", ()),
            query.get("serializable", [""])[0] == "true",
        )
        reason = ""
        alarms = [AlarmType.Name(alarm.alarm) for alarm in self._context.machine.alarms]
        alarm = next((name for name in alarms if name not in excluded_names), "")
        if alarm:
            reason = f"ALARM {alarm}"
        elif not is_serializable and not self._context.driver.leader_id:
            reason = "RAFT NO LEADER"
        else:
            problem = await (self.serializable_read() if is_serializable else self.linearizable_read())
            reason = f"RANGE ERROR:{problem}" if problem else ""
        self._meter.record_health(not reason)
        return json_page({"health": "false" if reason else "true", "reason": reason}, 503 if reason else 200)

    async def serializable_read(self) -> str:
        try:
            self._context.machine.reads.range(_ONE_KEY)
        except errors.StoreError as error:
            return error.text
        return ""

    async def linearizable_read(self) -> str:
        done: asyncio.Future[errors.StoreError | None] = asyncio.get_running_loop().create_future()

        def on_read_done(problem: errors.StoreError | None) -> None:
            if not done.done():
                done.set_result(problem)

        self._context.driver.read(on_read_done)
        problem = await done
        return "" if problem is None else problem.text

    async def data_corruption(self) -> str:
        has_alarm = any(alarm.alarm == AlarmType.CORRUPT for alarm in self._context.machine.alarms)
        return "alarm activated: CORRUPT" if has_alarm else ""

    async def non_learner(self) -> str:
        conf = self._context.driver.node.conf
        has_vote = self._context.member_id in voters_of(conf)
        record = self._context.machine.cluster.members.get(self._context.member_id)
        is_read_only = record is not None and record.read_only  # a read-only member is never promoted
        return "" if has_vote or is_read_only else "not supported for learner"

    async def leader(self) -> str:
        return "" if self._context.driver.leader_id else "no leader"

    async def space(self) -> str:
        machine = self._context.machine
        if any(alarm.alarm == AlarmType.NOSPACE for alarm in machine.alarms):
            return "alarm activated: NOSPACE"
        if machine.space.is_over_quota:
            quota_bytes = self._context.config.quota_backend_bytes
            return f"{machine.space.db_size} bytes stored, the quota is {quota_bytes}"
        return ""

    async def quorum(self) -> str:
        """Performs a linearizable read, which needs a quorum just as a write does."""
        try:
            async with asyncio.timeout(STALL_TIMEOUT_S):
                return await self.linearizable_read()
        except TimeoutError:
            return f"no quorum responded within {STALL_TIMEOUT_S:g} s"

    async def log(self) -> str:
        """Checks that everything submitted to the write-ahead log so far becomes durable."""
        driver = self._context.driver
        target_position, loop = driver.submitted_to, asyncio.get_running_loop()
        deadline = loop.time() + STALL_TIMEOUT_S
        while driver.persisted_to < target_position:
            if loop.time() > deadline:
                return f"the write-ahead log has stalled for {STALL_TIMEOUT_S:g} s"
            await asyncio.sleep(POLL_INTERVAL_S)
        return ""

    async def disk(self) -> str:
        """Writes and syncs a small file next to the log. If that hangs, later probes wait for the same attempt, so that
        at most one thread is blocked."""
        loop = asyncio.get_running_loop()
        if self._disk_probe is None or self._disk_probe.done():
            member_dir = os.path.join(self._context.config.data_dir, "member")
            self._disk_probe = loop.run_in_executor(None, _write_and_sync, os.path.join(member_dir, "writez"))
        try:
            async with asyncio.timeout(STALL_TIMEOUT_S):
                await asyncio.shield(self._disk_probe)
        except TimeoutError:
            return f"the disk has not synced a small file within {STALL_TIMEOUT_S:g} s"
        except OSError as error:
            return f"cannot write a small test file: {error.strerror or error}"
        return ""


def probe_routes(root: str, checks: Mapping[str, Check], meter: HealthMeter | None = None) -> list[Route]:
    """Returns the route of a probe, and a route under it for each of its checks."""

    async def run(selected_checks: Mapping[str, Check], query: Query) -> Page:
        reasons = await asyncio.gather(*(check() for check in selected_checks.values()))
        if meter is not None:
            for name, reason in zip(selected_checks, reasons):
                meter.record_check(root.lstrip("/"), name, not reason)
        return _result_page(selected_checks, reasons, query)

    async def run_probe(query: Query) -> Page:
        allowed_names, excluded_names = _names(query, "allowlist"), _names(query, "exclude")
        if allowed_names and excluded_names:
            return Page("only one of allowlist and exclude can be given\n", 400)
        unknown_names = ", ".join(sorted(allowed_names - checks.keys()))
        if unknown_names:  # answering ok without running the requested check would be wrong
            return Page(f"unknown check {unknown_names}; the checks are {', '.join(checks)}\n", 400)
        selected_checks = [
            name
            for name in checks
            if (name in allowed_names if allowed_names else name not in excluded_names)
        ]
        return await run({name: checks[name] for name in selected_checks}, query)

    single_check_routes = [
        Route(f"{root}/{name}", partial(run, {name: check})) for name, check in checks.items()
    ]
    return [Route(root, run_probe), *single_check_routes]


def _result_page(checks: Mapping[str, Check], reasons: Sequence[str], query: Query) -> Page:
    lines = "".join(
        f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n"
        for name, reason in zip(checks, reasons)
    )
    if any(reasons):
        return Page(f"{lines}\n", 503)
    return Page(f"{lines if 'verbose' in query else ''}ok\n")


def _names(query: Query, name: str) -> set[str]:
    return {value for value in query.get(name, ()) if value}


def _write_and_sync(path: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, PROBE_BYTES)
        disk_sync.fsync(fd)
    finally:
        os.close(fd)
        os.unlink(path)
