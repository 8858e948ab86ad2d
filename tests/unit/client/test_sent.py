"""Tests the metadata of calls (including interceptors and tokens), size limits, and fragmented responses."""

from contextlib import contextmanager

import pytest

from kvstore.cli.options import Settings
from kvstore.client import AuthenticationFailed, Client, ClientError, EmptyKey, RequestTooLarge
from kvstore.client.range_stream import stream_range
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb import mvccpb_pb2 as mvccpb
from tests.unit.client.server import answering, serving


async def test_interceptor_sees_errors_and_adds_metadata():
    intercepted, traceparents = [], []

    @answering
    def refuse_the_second(peer, stream, fields, _):
        traceparents.append(fields.get("traceparent"))
        if len(traceparents) == 1:
            peer.answer(stream)
        else:
            peer.refuse(stream, 3, "key is not provided")

    @contextmanager
    def outer(call):
        intercepted.append(call.method)
        call.metadata["Traceparent"] = "00-1-2-01"
        try:
            yield
        except EmptyKey as error:
            intercepted.append(type(error))
            raise

    @contextmanager
    def inner(call):
        intercepted.append(call.endpoint)
        yield

    async with (
        serving(refuse_the_second) as server,
        Client(server.endpoint, interceptors=[outer, inner]) as client,
    ):
        await client.put("key", "value")
        with pytest.raises(EmptyKey):
            await client.get("")
    put, get = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
    assert intercepted == [put, server.endpoint, get, server.endpoint, EmptyKey]
    assert traceparents == ["00-1-2-01"] * 2


class Store:
    """A fake store with one user, whose token is "token of PASSWORD"."""

    def __init__(self):
        self.password = "first"
        self.logins = 0

    def answer(self, peer, stream, fields, data):
        if fields[":path"].endswith("/Authenticate"):
            self.logins += 1
            password = pb.AuthenticateRequest.FromString(data[5:]).password
            if password == self.password:
                token = f"token of {password}"
                peer.answer(stream, pb.AuthenticateResponse(token=token).SerializeToString())
            else:
                peer.refuse(stream, 3, "authentication failed, invalid user ID or password")
        elif fields.get("token") == f"token of {self.password}":
            peer.answer(stream)
        else:
            peer.refuse(stream, 16, "invalid auth token")


async def test_password_callback_is_called_again_after_a_change():
    store, client_password = Store(), "first"
    async with (
        serving(answering(store.answer)) as server,
        Client(server.endpoint, user="ann", password=lambda: client_password) as client,
    ):
        await client.put("key", "value")
        await client.get("key")
        assert store.logins == 1
        store.password = "second"
        with pytest.raises(AuthenticationFailed):
            await client.put("key", "value")
        client_password = "second"
        await client.put("key", "value")
        assert store.logins == 3


async def test_token_callback_is_called_again_after_a_change():
    store = Store()
    async with (
        serving(answering(store.answer)) as server,
        Client(server.endpoint, token=lambda: f"token of {store.password}") as client,
    ):
        await client.put("key", "value")
        store.password = "second"
        await client.put("key", "value")
        assert store.logins == 0


async def test_settings_of_kvctl():
    answer = pb.RangeResponse(kvs=[mvccpb.KeyValue(key=b"key", value=bytes(1000))]).SerializeToString()

    tokens = set()

    @answering
    def answer_all(peer, stream, fields, _):
        tokens.add(fields.get("token"))
        peer.answer(stream, answer)

    async with serving(answer_all) as server:
        endpoints = (server.endpoint,)
        settings = Settings(endpoints=endpoints, max_request_bytes=500, auth_jwt_token="abc", user="somebody")
        async with settings.client() as client:
            with pytest.raises(RequestTooLarge, match="Sent message larger than max") as raised:
                await client.put("key", bytes(1000))
            assert raised.value.definite
            assert len((await client.get("key")).kvs[0].value) == 1000
        async with Settings(endpoints=endpoints, max_recv_bytes=500).client() as client:
            assert tokens == {"abc"}, "the token is sent with every call, without a login"
            await client.caller.reach(10.0)
            with pytest.raises(ClientError, match="larger than max"):
                await client.get("key")


async def test_range_stream_is_joined():
    pairs = [mvccpb.KeyValue(key=b"%d" % number, value=b"v") for number in range(3)]
    last = pb.RangeResponse(header=pb.ResponseHeader(revision=7), kvs=pairs[2:], count=3)

    async def send(peer):
        await peer.greet()
        stream, fields, _ = await peer.request()
        assert fields[":path"] == "/etcdserverpb.KV/RangeStream"
        peer.head(stream)
        for piece in (pb.RangeResponse(kvs=pairs[:2]), last):
            peer.message(stream, pb.RangeStreamResponse(range_response=piece).SerializeToString())
        peer.end(stream)
        await peer.until_gone()

    async with serving(send) as server, Client(server.endpoint) as client:
        response = await stream_range(client.caller, pb.RangeRequest(key=b"\0", range_end=b"\0"))
    assert (list(response.kvs), response.count, response.header.revision) == (pairs, 3, 7)
