"""A real announcer fences the stream on which a hung member has left its announcement unanswered."""

import asyncio

import pytest

from kvstore.catalog.instance import Instance, encode
from kvstore.client import Client, ClientError
from kvstore.client.rpc.methods import ANNOUNCE
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest
from kvstore.services.readiness.stream_machine import State
from kvstore.services.readiness.streamed import StreamRegistration
from kvstore.services.readiness.terms import Terms
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
INSTANCE = Instance("web", "a", "10.0.0.1:80")


@pytest.mark.parametrize("is_announced_again", [False, True])
async def test_a_delayed_announcement_does_not_override_the_withdrawal(is_announced_again):
    async def on_connected(endpoint):
        """Does nothing, because the instance's address is complete."""

    with running_cluster(size=3) as cluster:
        leader = cluster.leader()
        hung = next(member for member in cluster.members if member is not leader)
        async with Client([hung.endpoint, leader.endpoint], shuffle=False, timeout_s=1) as client:
            terms = Terms(1000, 500, False, on_connected, lambda lease_id, instance: None, lambda: None)
            registration = StreamRegistration(client, terms)
            machine, task = registration._machine, asyncio.create_task(registration.run())
            await until(lambda: machine.state is State.EMPTY)
            hung.pause()
            try:
                registration.want(INSTANCE)
                stream_number = machine._stream_number
                if is_announced_again:
                    await until(lambda: registration.announced)
                registration.want(None)
                await until(lambda: machine.state is State.EMPTY)
            finally:
                hung.resume()
                task.cancel()
                await asyncio.wait([task])
            # The test repeats the announcement, because the hung member may see its stream close before it reads it.
            stream = client.caller.open_stream(client.caller.choice.pinned, ANNOUNCE)
            delayed = Announcement(
                key=INSTANCE.key,
                value=encode(INSTANCE),
                lease_id=machine.lease_id,
                stream_number=stream_number,
            )
            await stream.write(AnnounceRequest(announce=delayed))
            with pytest.raises(ClientError, match="no longer holds the instance"):
                await stream.read(10.0)
            assert not (await client.get(INSTANCE.key)).kvs
