"""Watches against etcd before 3.6, which reports an invalid token only as "permission denied"."""

import pytest

from kvstore.client import Client
from kvstore.client.errors import WatchCanceled
from kvstore.client.rpc.methods import AUTHENTICATE
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.mvccpb_pb2 import Event, KeyValue
from tests.unit.client.server import answering, serving

DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"


class Etcd:
    """A fake etcd whose tokens are sequence numbers. A watch gets one event, and then its stream ends and its token
    expires."""

    def __init__(self, valid_from):
        self.logins, self.valid_from = 0, valid_from

    def answer(self, peer, stream, fields, data):
        if fields[":path"] == AUTHENTICATE.path:
            self.logins += 1
            peer.answer(stream, pb.AuthenticateResponse(token=str(self.logins)).SerializeToString())
            return
        token = int(fields.get("token", 0))
        replies = [pb.WatchResponse(created=True, canceled=True, cancel_reason=DENIED)]
        if token >= self.valid_from:
            self.valid_from = token + 1
            event = Event(kv=KeyValue(key=b"k", mod_revision=token + 10))
            replies = [pb.WatchResponse(created=True), pb.WatchResponse(events=[event])]
        peer.head(stream)
        for reply in replies:
            peer.message(stream, reply.SerializeToString())
        peer.end(stream)


async def test_each_expired_token_is_replaced():
    async with (
        serving(answering(Etcd(valid_from=1).answer)) as server,
        Client(server.endpoint, user="u", password="p") as client,
        client.watch("k") as watch,
    ):
        assert [(await watch.next(10)).revision for _ in range(3)] == [11, 12, 13]


async def test_one_new_token_is_tried_for_a_user_without_permission():
    etcd = Etcd(valid_from=100)
    async with (
        serving(answering(etcd.answer)) as server,
        Client(server.endpoint, user="u", password="p") as client,
    ):
        with pytest.raises(WatchCanceled, match="permission denied"):
            await client.watch("k").next(10)
    assert etcd.logins == 2
