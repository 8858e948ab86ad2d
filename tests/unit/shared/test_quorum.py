"""Whether a cluster can spare members: the rule, and the facts that a host collects for it."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.client.errors import RequestTimeout
from kvstore.client.results import Member
from kvstore.client.rpc import methods
from kvstore.hosts.quorum import require_spare
from kvstore.hosts.records import Unavailable
from kvstore.pb.etcdserverpb_pb2 import ResponseHeader, StatusResponse
from kvstore.shared.quorum import can_spare
from kvstore.up import layout
from kvstore.up.agent import member_duties
from kvstore.up.directory import HostDirectory


@pytest.mark.parametrize(
    ("voter_count", "behind", "leaving", "can_restart", "can_remove"),
    [
        (1, [], [1], True, False),
        (2, [], [1], True, True),
        (2, [2], [1], False, False),
        (2, [2], [2], False, True),
        (3, [], [1], True, True),
        (3, [], [1, 2], False, True),
        (3, [3], [1], False, False),
        (3, [3], [3], True, True),
        (3, [2, 3], [9], True, True),
        (4, [4], [1], False, True),
        (5, [5], [1], True, True),
        (5, [4, 5], [1], False, False),
    ],
)
def test_only_voters_that_have_caught_up_count(voter_count, behind, leaving, can_restart, can_remove):
    voters = range(1, voter_count + 1)
    caught_up = {*voters, 8} - set(behind)  # 8 and 9 are learners
    assert can_spare(leaving, voters=voters, caught_up=caught_up, is_removal=False) == can_restart
    assert can_spare(leaving, voters=voters, caught_up=caught_up, is_removal=True) == can_remove


class Cluster:
    """A fake client. The member number N is called hN, and is in the Nth of `states`."""

    def __init__(self, states):
        self.caller = self
        self._states = dict(enumerate(states, 1))

    async def members(self):
        return [
            Member(
                number, f"h{number}", [], [] if state == "unstarted" else [f"h:{number}"], state == "learner"
            )
            for number, state in self._states.items()
        ]

    async def at(self, endpoint, method, request, *, timeout_s):
        number = int(endpoint.name.removeprefix("h:"))
        state = self._states[number]
        is_read = method is methods.MEMBER_LIST and request.linearizable
        if state == "down" or (is_read and "behind" in state):
            raise RequestTimeout("no response")
        header = ResponseHeader(member_id=99 if state == "another member" else number)
        return StatusResponse(header=header, leader=1, isLearner="says learner" in state)


@pytest.mark.parametrize(
    ("others", "is_removal", "problem"),
    [
        ([], False, ""),
        ([], True, "would lose its quorum without h1: too few other members vote"),
        (["up"], False, ""),
        (["up", "up"], True, ""),
        (["up", "unstarted", "learner"], True, ""),
        (["up", "behind"], True, "would lose its quorum without h1: h3 is still catching up"),
        (["up", "behind"], False, "during a restart of h1: h3 is still catching up"),
        (["up", "behind, says learner"], True, "h3 is still catching up"),
        (["up", "another member"], True, "h3 is down"),
        (["up", "down", "learner", "learner"], False, "h3 is down, so start or remove it first"),
        (["up", "down", "says learner", "says learner"], False, "h3 is down"),  # the list of 0.3.0
    ],
)
def test_a_host_asks_each_member(others, is_removal, problem):
    check = require_spare(Cluster(["up", *others]), [1], is_removal=is_removal)
    if problem:
        with pytest.raises(Unavailable, match=problem):
            asyncio.run(check)
    else:
        asyncio.run(check)


@pytest.mark.parametrize(
    ("own_state", "others", "restarts"),
    [
        ("ready", [], True),
        ("ready", ["up", "up"], True),
        ("ready", ["up", "behind"], False),
        ("starting", ["up", "behind"], True),  # The cluster already works without this member.
    ],
)
async def test_new_settings_restart_only_a_spare_member(tmp_path, monkeypatch, own_state, others, restarts):
    """The archive was turned off. The supervisor restarts the member when the file with its settings changes."""
    files, client = HostDirectory(tmp_path).files, Cluster(["up", *others])
    files.write_object(layout.ARCHIVE, {"url": "file:///archive"})
    client.get, client.lock = AsyncMock(return_value=Mock(kvs=[])), Mock(return_value=nullcontext())
    monkeypatch.setattr(member_duties.store, "load", AsyncMock(return_value=Mock(values={})))

    async def member_part(files):
        has_restarted = not layout.read_object(tmp_path, layout.ARCHIVE)
        return {"state": "ready" if has_restarted else own_state, "restarts": int(has_restarted)}

    monkeypatch.setattr(member_duties, "member_part", member_part)
    with nullcontext() if restarts else pytest.raises(Unavailable, match="h3 is still catching up"):
        await member_duties.MemberDuties(files, Mock(member_id=1), None)._follow_archive(client)
    assert (await member_part(files))["restarts"] == restarts
