"""Members that start simultaneously elect a leader in the first election."""

import asyncio
from types import SimpleNamespace

from kvstore.member.server.startup.first_election import wait_for_leader
from raft.membership import initial


async def test_members_do_not_split_the_votes():
    candidates, members = [], []

    def elect(number):
        for member in members:
            member.leader_id = number

    def campaign(number):
        candidates.append(number)
        asyncio.get_running_loop().call_later(0.01, elect, number)

    for number in (1, 2, 3):
        node = SimpleNamespace(conf=initial((1, 2, 3)), campaign=lambda number=number: campaign(number))
        members.append(SimpleNamespace(leader_id=0, member_id=number, node=node, wake=lambda: None))
    transport = SimpleNamespace(connected=lambda number: number > 1)  # member 1 has not started yet
    await asyncio.gather(*(wait_for_leader(member, transport) for member in members[1:]))
    assert candidates == [2]
