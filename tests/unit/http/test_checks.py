"""Tests the checks behind the probes /livez, /readyz, /writez and /health, and how their results are combined."""

import asyncio
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore import errors
from kvstore.member.http import checks as module
from kvstore.member.http.checks import Checks, probe_routes
from kvstore.member.http.pages import Page
from kvstore.pb.etcdserverpb_pb2 import AlarmMember, AlarmType
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.shared.meters import HealthMeter
from raft import ConfState


@dataclass
class Member:
    """The part of a member that the checks use."""

    directory: Path
    leader_id: int = 1
    read_error: errors.StoreError | None = None
    range_error: errors.StoreError | None = None
    alarms: list[AlarmMember] = field(default_factory=list)
    over_quota: bool = False
    learners: tuple[int, ...] = ()
    read_only: bool = False
    submitted_to: int = 7
    persisted_to: int = 7
    responds: bool = True

    def read(self, done):
        if self.responds:
            done(self.read_error)

    def range(self, request):
        if self.range_error is not None:
            raise self.range_error

    @property
    def checks(self):
        (self.directory / "member").mkdir(exist_ok=True)
        machine = SimpleNamespace(
            alarms=self.alarms,
            space=SimpleNamespace(is_over_quota=self.over_quota, db_size=9),
            reads=self,
        )
        machine.cluster = SimpleNamespace(members={1: MemberRecord(read_only=self.read_only)})
        self.node = SimpleNamespace(
            conf=ConfState(tuple({1, 2} - set(self.learners)), learners=self.learners)
        )
        config = SimpleNamespace(data_dir=str(self.directory), quota_backend_bytes=8)
        context = SimpleNamespace(config=config, driver=self, machine=machine, member_id=1)
        context.health = HealthMeter()
        return Checks(context)

    async def get(self, path, **query):
        routes = {route.path: route.handler for route in self.checks.routes()}
        return await routes[path](query)


@pytest.fixture
def member(tmp_path):
    return Member(tmp_path)


def alarms_of(kind):
    return [AlarmMember(memberID=1, alarm=AlarmType.Name(kind))]


LEARNER = {"alarms": alarms_of(AlarmType.CORRUPT), "learners": (1,)}
CORRUPT = "alarm activated: CORRUPT"


@pytest.mark.parametrize(
    ("path", "state", "failed"),
    [
        ("/readyz", LEARNER, {"data_corruption": CORRUPT, "non_learner": "not supported for learner"}),
        ("/readyz", {**LEARNER, "read_only": True}, {"data_corruption": CORRUPT}),  # a permanent learner
        ("/livez", {"leader_id": 0, "responds": False, **LEARNER}, {}),
        ("/livez", {"range_error": errors.Corrupt()}, {"serializable_read": "etcdserver: corrupt cluster"}),
        ("/writez", {"leader_id": 0}, {"leader": "no leader"}),
        ("/writez", {"alarms": alarms_of(AlarmType.NOSPACE)}, {"space": "alarm activated: NOSPACE"}),
        ("/writez", {"over_quota": True}, {"space": "9 bytes stored, the quota is 8"}),
        ("/writez", {"alarms": alarms_of(AlarmType.CORRUPT)}, {"data_corruption": CORRUPT}),
        ("/writez", {"read_error": errors.RequestTimeout()}, {"quorum": "etcdserver: request timed out"}),
    ],
)
async def test_probes(tmp_path, path, state, failed):
    page = await Member(tmp_path, **state).get(path)
    assert dict(re.findall(r"\[-\](\w+) failed: (.*)\n", page.body)) == failed
    assert page.status == (503 if failed else 200)
    assert list((tmp_path / "member").iterdir()) == [], "the disk check leaves no file behind"


async def test_results_are_listed_if_verbose_or_if_a_check_failed(member):
    assert await member.get("/readyz") == Page("ok\n")
    names = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")
    passing_report = "".join(f"[+]{name} ok\n" for name in names)
    assert await member.get("/readyz", verbose=[""]) == Page(f"{passing_report}ok\n")
    member.learners = (1,)
    failing_report = passing_report.replace(
        "[+]non_learner ok", "[-]non_learner failed: not supported for learner"
    )
    assert await member.get("/readyz") == Page(f"{failing_report}\n", 503)
    assert await member.get("/readyz/serializable_read") == Page("ok\n")


async def test_health_reports_the_first_problem_in_etcds_order(member):
    async def reason(**query):
        page = await member.get("/health", **query)
        body = json.loads(page.body)
        assert (page.status, body["health"]) == ((503, "false") if body["reason"] else (200, "true"))
        return str(body["reason"])

    member.leader_id, member.alarms = 0, alarms_of(AlarmType.NOSPACE) + alarms_of(AlarmType.CORRUPT)
    assert await reason() == "ALARM NOSPACE"
    assert await reason(exclude=["NOSPACE"]) == "ALARM CORRUPT"
    assert await reason(exclude=["NOSPACE", "CORRUPT"]) == "RAFT NO LEADER"
    assert await reason(exclude=["NOSPACE", "CORRUPT"], serializable=["true"]) == ""
    member.leader_id, member.alarms = 1, []
    member.read_error = errors.RequestTimeout()
    assert await reason() == "RANGE ERROR:etcdserver: request timed out"
    assert await reason(serializable=["true"]) == ""


async def test_exclude_and_allowlist(member):
    member.alarms, member.learners = alarms_of(AlarmType.CORRUPT), (1,)
    failing_checks = ["data_corruption", "non_learner"]
    assert (await member.get("/readyz", exclude=failing_checks)).status == 200
    assert (await member.get("/readyz", exclude=failing_checks[:1])).status == 503
    assert (await member.get("/readyz", exclude=["unheard_of", *failing_checks])).status == 200
    assert (await member.get("/readyz", allowlist=["linearizable_read"])).status == 200
    assert (await member.get("/readyz", allowlist=failing_checks)).status == 503
    assert (await member.get("/readyz", allowlist=["unheard_of"])).status == 400
    assert (await member.get("/readyz", allowlist=failing_checks, exclude=failing_checks)).status == 400


async def test_writez_needs_the_log_a_quorum_and_the_disk(member, monkeypatch):
    monkeypatch.setattr(module, "STALL_TIMEOUT_S", 0.05)
    member.persisted_to, member.responds = 6, False
    checks = member.checks
    assert "stalled" in await checks.log()
    assert "no quorum responded" in await checks.quorum()
    member.persisted_to = 7
    assert await checks.log() == ""
    (member.directory / "member").rmdir()
    assert "cannot write a small test file: No such file" in await checks.disk()


async def test_hanging_disk_blocks_one_thread(member, monkeypatch):
    futures = []

    def run_in_executor(*_):
        futures.append(asyncio.get_running_loop().create_future())
        return futures[-1]

    monkeypatch.setattr(module, "STALL_TIMEOUT_S", 0.02)
    monkeypatch.setattr(asyncio.get_running_loop(), "run_in_executor", run_in_executor)
    checks = member.checks
    for _ in range(3):
        assert "has not synced" in await checks.disk()
    assert len(futures) == 1
    futures[0].set_result(None)
    asyncio.get_running_loop().call_soon(lambda: futures[1].set_result(None))
    assert await checks.disk() == "" and len(futures) == 2


async def test_checks_run_concurrently():
    barrier = asyncio.Barrier(2)

    async def wait_for_other_check():
        await barrier.wait()
        return ""

    async with asyncio.timeout(10):
        assert await probe_routes("/p", {"one": wait_for_other_check, "other": wait_for_other_check})[
            0
        ].handler({}) == Page("ok\n")
