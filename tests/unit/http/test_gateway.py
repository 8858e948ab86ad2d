"""The JSON gateway with fake services: what a service sees of a call over HTTP, and what the client receives."""

import asyncio
import base64
import io
import json
from contextlib import AsyncExitStack

import aiohttp
import pytest
from multidict import CIMultiDict

from kvstore.member.http.pages import CONSOLE, Page, Route
from kvstore.pb.etcdserverpb_pb2 import PutRequest, PutResponse, RangeResponse, WatchRequest, WatchResponse
from kvstore.rpc import Status, StreamMethod, UnaryMethod
from tests.unit.http.harness import CONFIG, http_server
from tools.launcher.waiting import until

MESSAGE_BYTES_MAX = CONFIG["max_request_bytes"] + (512 << 10)
RANGE, PUT, TXN, WATCH = (f"/etcdserverpb.{name}" for name in ("KV/Range", "KV/Put", "KV/Txn", "Watch/Watch"))
FAILING_WATCH_ID = 666  # the fake stream raises an exception when it receives this ID
SNAPSHOT, COMPACT = "/etcdserverpb.Maintenance/Snapshot", "/etcdserverpb.KV/Compact"


class Stream:
    """A watch stream as the service sees it. Each test controls it."""

    def __init__(self, service, call):
        self.call = call
        self.watch_ids = []  # from the received requests
        self.callbacks = asyncio.Queue()  # the names of the methods that the server has called
        service.streams.put_nowait(self)

    def message(self, data):
        watch_id = WatchRequest.FromString(data).cancel_request.watch_id
        assert watch_id != FAILING_WATCH_ID
        self.watch_ids.append(watch_id)
        self.callbacks.put_nowait("message")

    def half_closed(self):
        self.callbacks.put_nowait("half_closed")

    def cancelled(self):
        self.callbacks.put_nowait("cancelled")

    def drained(self):
        self.callbacks.put_nowait("drained")

    def send(self, watch_id, reason=""):
        self.call.send(WatchResponse(watch_id=watch_id, cancel_reason=reason).SerializeToString())

    async def until(self, callback):
        async with asyncio.timeout(10):
            while await self.callbacks.get() != callback:
                pass


class Service:
    def __init__(self):
        self.calls = asyncio.Queue()
        self.streams = asyncio.Queue()

    def methods(self):
        return {
            PUT: UnaryMethod(lambda call, data: call.reply(self.echo(data))),
            RANGE: UnaryMethod(lambda call, data: self.calls.put_nowait(call)),
            TXN: UnaryMethod(lambda call, data: call.fail(Status.NOT_FOUND, "no such thing")),
            COMPACT: UnaryMethod(lambda call, data: call.reply(bytes(1 // 0))),
            WATCH: StreamMethod(lambda call: Stream(self, call)),
            SNAPSHOT: StreamMethod(lambda call: Stream(self, call)),
        }

    @staticmethod
    def echo(data):
        request = PutRequest.FromString(data)
        reply = PutResponse()
        reply.prev_kv.value = request.value
        return reply.SerializeToString()


class Gateway:
    def __init__(self, server, service, url, session):
        self.server = server
        self.service = service
        self.url = url
        self.session = session

    async def post(self, path, body=b"", **options):
        async with self.session.post(self.url + path, data=body, **options) as response:
            text = await response.text()
            is_json = text and response.content_type == "application/json"
            return response.status, json.loads(text) if is_json else text

    async def stream(self):
        async with asyncio.timeout(10):
            return await self.service.streams.get()


@pytest.fixture
async def start():
    """start(*routes, **settings) starts a server, which is closed after the test."""
    async with AsyncExitStack() as stack:

        async def begin(*routes, **settings):
            service = Service()
            server = await stack.enter_async_context(http_server(service.methods(), *routes, **settings))
            await server.load()
            session = await stack.enter_async_context(aiohttp.ClientSession())
            return Gateway(server, service, f"http://127.0.0.1:{server.port}", session)

        yield begin


@pytest.fixture
async def running(start):
    return await start()


async def settled(value):
    """Waits until the result of `value()` stops changing."""
    unchanged, last = 0, value()
    async with asyncio.timeout(10):
        while unchanged < 20:
            await asyncio.sleep(0.002)
            unchanged, last = unchanged + 1 if value() == last else 0, value()


# Unary calls


async def test_errors_have_fields_for_old_and_new_clients(running):
    text = "no such thing"
    body = {"error": text, "message": text, "code": 5, "details": []}
    assert await running.post("/v3/kv/txn") == (404, body)
    status, body = await running.post("/v3/lock/lock")
    assert status == 501 and body["code"] == 12 and body["message"] == "unknown service v3lockpb.Lock"
    status, body = await running.post("/v3/kv/deleterange")
    assert body["message"] == "unknown method DeleteRange for service etcdserverpb.KV"


async def test_an_exception_fails_its_call_only(running):
    status, body = await running.post("/v3/kv/compaction")
    assert (status, body["code"], body["message"]) == (500, 13, "internal error")
    status, body = await running.post("/v3/watch", b'{"cancel_request":{"watch_id":666}}')
    assert (status, body["error"]["code"], body["error"]["message"]) == (500, 13, "internal error")
    await (await running.stream()).until("cancelled")
    assert (await running.post("/v3/kv/put"))[0] == 200


async def test_unknown_paths_and_wrong_methods(running, start):
    assert await running.post("/v3/kv/nothing") == (404, "Not Found\n")
    assert await running.post("/nothing") == (404, "404 page not found\n")
    for path, allow in (("/v3/kv/put", "POST"), ("/v3/watch", "POST")):
        async with running.session.get(running.url + path) as response:
            assert (response.status, response.headers["Allow"]) == (405, allow)
    async with running.session.post(running.url + "/version") as response:
        assert (response.status, response.headers["Allow"]) == (405, "GET, HEAD")
    no_gateway = await start(enable_grpc_gateway=False)
    assert await no_gateway.post("/v3/kv/put", b"{}") == (404, "404 page not found\n")


async def test_size_limit(running):
    def body(size):
        return io.BytesIO(json.dumps({"value": base64.b64encode(b"x" * size).decode()}).encode())

    largest = MESSAGE_BYTES_MAX - 4  # the field's tag and length take 4 bytes
    status, reply = await running.post("/v3/kv/put", body(largest))
    assert status == 200 and len(base64.b64decode(reply["prev_kv"]["value"])) == largest
    status, reply = await running.post("/v3/kv/put", body(largest + 1))
    assert (status, reply["code"]) == (429, 8) and "larger than max (2097153 vs. 2097152)" in reply["message"]
    for path, expected_status in (("/v3/kv/put", 413), ("/v3/watch", 429)):
        status, reply = await running.post(path, body(2 * largest))
        assert (status, reply["code"]) == (expected_status, 8)


async def test_metadata(running):
    async def seen(headers):
        task = asyncio.create_task(running.post("/v3/kv/range", headers=headers))
        call = await running.service.calls.get()
        call.reply(b"")
        assert await task == (200, {}) and call.common_name == ""
        return dict(call.metadata)

    assert await seen({}) == {}
    assert await seen({"Grpc-Metadata-hasleader": "true"}) == {"hasleader": "true"}
    assert (await seen({"Authorization": "abc.1"}))["token"] == "abc.1"
    assert (await seen({"Authorization": "Bearer abc.1"}))["token"] == "abc.1"
    both = {"Authorization": "abc.1", "Grpc-Metadata-Token": "def.2"}
    assert await seen(both) == {"authorization": "abc.1", "token": "def.2"}
    twice = [
        (name, value) for name in ("Authorization", "Grpc-Metadata-Note") for value in ("first", "second")
    ]
    assert await seen(CIMultiDict(twice)) == {"authorization": "first", "token": "first", "note": "first"}


async def test_deadlines(running):
    status, body = await running.post("/v3/kv/range", headers={"Grpc-Timeout": "10m"})
    assert (status, body["code"], body["message"]) == (504, 4, "context deadline exceeded")
    call = await running.service.calls.get()
    assert call.cancelled and call.deadline is not None
    call.reply(b"late")  # a late reply is ignored
    status, body = await running.post("/v3/watch", b"{}", headers={"Grpc-Timeout": "20m"})
    assert (status, body["error"]["grpc_code"]) == (504, 4)
    await (await running.stream()).until("cancelled")
    status, body = await running.post("/v3/kv/range", headers={"Grpc-Timeout": "soon"})
    assert (status, body["message"]) == (400, "invalid grpc-timeout: soon")
    # A timeout of zero means no deadline, as in etcd.
    assert (await running.post("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "0S"}))[0] == 200


async def test_a_request_whose_body_arrives_after_its_deadline_is_not_executed(running):
    async def slowly():
        yield b"{"
        await asyncio.sleep(0.05)
        yield b"}"

    status, response = await running.post("/v3/kv/range", slowly(), headers={"Grpc-Timeout": "20m"})
    assert (status, response["message"]) == (504, "context deadline exceeded")
    assert running.service.calls.empty()


async def test_disconnect_cancels_the_call(running):
    task = asyncio.create_task(running.post("/v3/kv/range"))
    call = await running.service.calls.get()
    task.cancel()
    response = asyncio.create_task(running.session.post(running.url + "/v3/watch", data=b"{}"))
    stream = await running.stream()
    stream.send(1)
    (await response).close()
    await stream.until("cancelled")
    await until(lambda: call.cancelled and stream.call.cancelled)


async def test_large_reply(running):
    reply = RangeResponse(count=5000)
    for number in range(5000):
        reply.kvs.add(key=b"%d" % number)
    task = asyncio.create_task(running.post("/v3/kv/range"))
    (await running.service.calls.get()).reply(reply.SerializeToString())
    status, body = await task
    assert status == 200 and body["count"] == "5000"
    assert [base64.b64decode(kv["key"]) for kv in body["kvs"]] == [b"%d" % number for number in range(5000)]


# Streams


async def test_stream_in_both_directions(running):
    chunks = asyncio.Queue()

    async def body():
        while (chunk := await chunks.get()) is not None:
            yield chunk

    chunks.put_nowait(b'{"cancel_request":{"watch_id":1}}{"cancelRequest":')
    response_task = asyncio.create_task(running.session.post(running.url + "/v3/watch", data=body()))
    stream = await running.stream()
    await stream.until("message")
    stream.send(1)
    response = await response_task
    assert response.headers["Content-Type"].startswith("application/json")
    assert await response.content.readline() == b'{"result":{"watch_id":"1"}}\n'
    chunks.put_nowait(b'{"watch_id":"2"}}\n{"cancel_request":{"watch_id":3}}')
    await stream.until("message")
    await stream.until("message")
    assert stream.watch_ids == [1, 2, 3]
    chunks.put_nowait(None)
    await stream.until("half_closed")
    stream.send(4)  # the end of the body has not ended the stream
    assert await response.content.readline() == b'{"result":{"watch_id":"4"}}\n'
    stream.call.finish(Status.UNAVAILABLE, "etcdserver: no leader")
    error = json.loads(await response.content.readline())["error"]
    assert (error["grpc_code"], error["http_code"], error["message"]) == (14, 503, "etcdserver: no leader")
    assert await response.content.read() == b""


async def test_stream_that_fails_immediately_has_an_http_status(running):
    task = asyncio.create_task(running.post("/v3/watch", b"{}"))
    (await running.stream()).call.finish(Status.UNAVAILABLE, "etcdserver: no leader")
    status, body = await task
    assert (status, body["error"]["code"]) == (503, 14)
    task = asyncio.create_task(running.post("/v3/watch", b""))
    (await running.stream()).call.finish()
    assert await task == (200, "")
    task = asyncio.create_task(running.post("/v3/watch", b"{}"))
    await (await running.stream()).until("half_closed")
    await running.server.close()
    status, body = await task
    assert (status, body["error"]["message"]) == (503, "etcdserver: server stopped")


async def test_malformed_json(running):
    status, body = await running.post("/v3/watch", b"bad")
    assert (status, body["code"]) == (400, 3) and running.service.streams.empty()
    status, body = await running.post("/v3/watch", b'{"cancel_request":{}} {bad')
    assert (status, body["error"]["code"]) == (400, 3) and "ends within an object" in body["error"]["message"]
    await (await running.stream()).until("cancelled")


async def test_stream_waits_for_a_slow_client(running):
    response_task = asyncio.create_task(running.session.post(running.url + "/v3/watch", data=b"{}"))
    stream = await running.stream()
    await stream.until("half_closed")
    line, count = "x" * 50_000, 600  # 30 MB: more than the sockets and both sides' buffers hold
    for number in range(count):
        stream.send(number, line)
    response = await response_task
    await settled(lambda: stream.call.buffered_bytes)
    assert stream.call.buffered_bytes > 8 << 20 and stream.callbacks.empty()
    for number in range(count):
        assert json.loads(await response.content.readuntil(b"\n"))["result"].get("watch_id", "0") == str(
            number
        )
    await stream.until("drained")
    assert stream.call.buffered_bytes == 0
    response.close()


async def test_a_server_stream_takes_one_request(running):
    task = asyncio.create_task(running.post("/v3/maintenance/snapshot", b"{}{}"))
    stream = await running.stream()
    await stream.until("half_closed")
    assert stream.watch_ids == [0]
    stream.call.finish()
    assert (await task)[0] == 200


# Websockets


async def test_stream_over_a_websocket(running):
    async with running.session.ws_connect(running.url + "/v3/watch", protocols=["Bearer", "abc.1"]) as socket:
        assert socket.protocol == "Bearer"
        await socket.send_str('{"cancel_request":{"watch_id":1}}')
        stream = await running.stream()
        assert stream.call.metadata["token"] == "abc.1"
        await stream.until("message")
        await socket.send_str('{"cancel_request":{"watch_id":2}}\n{"cancel_request":{"watch_id":3}}')
        await stream.until("message")
        await stream.until("message")
        assert stream.watch_ids == [1, 2, 3]
        stream.send(5)
        assert await socket.receive_str() == '{"result":{"watch_id":"5"}}'
    await stream.until("cancelled")  # closing a websocket cancels the call: there is no half-close


async def test_a_websocket_ends_with_its_call(running):
    async with running.session.ws_connect(running.url + "/v3/watch") as socket:
        await socket.send_str("{}")
        (await running.stream()).call.finish(Status.UNAVAILABLE, "etcdserver: no leader")
        assert json.loads(await socket.receive_str())["error"]["grpc_code"] == 14
        assert (await socket.receive()).type == aiohttp.WSMsgType.CLOSE
    for path, sent, expected in (
        ("/v3/watch", "bad", {"code": 3}),
        ("/v3/kv/put", '{"value":"YQ=="}', {"prev_kv": {"value": "YQ=="}}),
    ):
        async with running.session.ws_connect(running.url + path) as socket:
            await socket.send_str(sent)
            assert json.loads(await socket.receive_str()).items() >= expected.items()
            assert (await socket.receive()).type == aiohttp.WSMsgType.CLOSE


# Access


async def test_a_browser_is_redirected_from_the_root_to_the_console(start):
    async def console(query):
        return Page("the console")

    running = await start()
    browser = {"Accept": "text/html,*/*;q=0.8"}
    async with running.session.get(running.url + "/", headers=browser) as response:
        assert response.status == 404, "this server has no console"
    running = await start(Route(CONSOLE, console))
    async with running.session.get(running.url + "/", headers=browser, allow_redirects=False) as response:
        # The location is relative, because a reverse proxy may serve the member under a path prefix.
        assert (response.status, response.headers["Location"]) == (302, "console")
    async with running.session.get(running.url + "/") as response:
        assert (response.status, await response.text()) == (404, "404 page not found\n")


async def test_hosts_and_origins(start):
    running = await start(cors=["http://good"], host_whitelist=["127.0.0.1"])
    async with running.session.get(running.url + "/version", headers={"Origin": "http://good"}) as response:
        assert response.headers["Access-Control-Allow-Origin"] == "http://good"
    async with running.session.get(running.url + "/version", headers={"Origin": "http://evil"}) as response:
        assert response.status == 200 and "Access-Control-Allow-Origin" not in response.headers
    async with running.session.get(running.url + "/version", headers={"Host": "evil:2379"}) as response:
        assert response.status == 421 and "--host-whitelist=evil" in await response.text()
    options = {"Origin": "http://good", "Access-Control-Request-Method": "POST"}
    async with running.session.options(running.url + "/v3/kv/put", headers=options) as response:
        assert response.status == 200 and "POST" in response.headers["Access-Control-Allow-Methods"]
    for headers, status in (
        ({"Origin": "http://evil", "Content-Type": "text/plain"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Origin": running.url}, 200),
    ):
        assert (await running.post("/v3/kv/put", b"", headers=headers))[0] == status
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await running.session.ws_connect(running.url + "/v3/watch", origin="http://evil")
    assert refused.value.status == 403
