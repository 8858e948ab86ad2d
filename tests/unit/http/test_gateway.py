"""The JSON gateway with fake services: how an HTTP request reaches a service, and what the client receives."""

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
async def gateway(start):
    return await start()


async def wait_until_stable(value):
    """Waits until the result of `value()` stops changing."""
    unchanged, last = 0, value()
    async with asyncio.timeout(10):
        while unchanged < 20:
            await asyncio.sleep(0.002)
            unchanged, last = unchanged + 1 if value() == last else 0, value()


# Unary calls


async def test_errors_have_fields_for_old_and_new_clients(gateway):
    text = "no such thing"
    body = {"error": text, "message": text, "code": 5, "details": []}
    assert await gateway.post("/v3/kv/txn") == (404, body)
    status, body = await gateway.post("/v3/lock/lock")
    assert status == 501 and body["code"] == 12 and body["message"] == "unknown service v3lockpb.Lock"
    status, body = await gateway.post("/v3/kv/deleterange")
    assert body["message"] == "unknown method DeleteRange for service etcdserverpb.KV"


async def test_an_exception_fails_its_call_only(gateway):
    status, body = await gateway.post("/v3/kv/compaction")
    assert (status, body["code"], body["message"]) == (500, 13, "internal error")
    status, body = await gateway.post("/v3/watch", b'{"cancel_request":{"watch_id":666}}')
    assert (status, body["error"]["code"], body["error"]["message"]) == (500, 13, "internal error")
    await (await gateway.stream()).until("cancelled")
    assert (await gateway.post("/v3/kv/put"))[0] == 200


async def test_unknown_paths_and_wrong_methods(gateway, start):
    assert await gateway.post("/v3/kv/nothing") == (404, "Not Found\n")
    assert await gateway.post("/nothing") == (404, "404 page not found\n")
    for path, allow in (("/v3/kv/put", "POST"), ("/v3/watch", "POST")):
        async with gateway.session.get(gateway.url + path) as response:
            assert (response.status, response.headers["Allow"]) == (405, allow)
    async with gateway.session.post(gateway.url + "/version") as response:
        assert (response.status, response.headers["Allow"]) == (405, "GET, HEAD")
    no_gateway = await start(enable_grpc_gateway=False)
    assert await no_gateway.post("/v3/kv/put", b"{}") == (404, "404 page not found\n")


async def test_size_limit(gateway):
    def body(size):
        return io.BytesIO(json.dumps({"value": base64.b64encode(b"x" * size).decode()}).encode())

    largest = MESSAGE_BYTES_MAX - 4  # the field's tag and length take 4 bytes
    status, reply = await gateway.post("/v3/kv/put", body(largest))
    assert status == 200 and len(base64.b64decode(reply["prev_kv"]["value"])) == largest
    status, reply = await gateway.post("/v3/kv/put", body(largest + 1))
    assert (status, reply["code"]) == (429, 8) and "larger than max (2097153 vs. 2097152)" in reply["message"]
    for path, expected_status in (("/v3/kv/put", 413), ("/v3/watch", 429)):
        status, reply = await gateway.post(path, body(2 * largest))
        assert (status, reply["code"]) == (expected_status, 8)


async def test_metadata(gateway):
    async def metadata_for(headers):
        task = asyncio.create_task(gateway.post("/v3/kv/range", headers=headers))
        call = await gateway.service.calls.get()
        call.reply(b"")
        assert await task == (200, {}) and call.common_name == ""
        return dict(call.metadata)

    assert await metadata_for({}) == {}
    assert await metadata_for({"Grpc-Metadata-hasleader": "true"}) == {"hasleader": "true"}
    assert (await metadata_for({"Authorization": "abc.1"}))["token"] == "abc.1"
    assert (await metadata_for({"Authorization": "Bearer abc.1"}))["token"] == "abc.1"
    both_headers = {"Authorization": "abc.1", "Grpc-Metadata-Token": "def.2"}
    assert await metadata_for(both_headers) == {"authorization": "abc.1", "token": "def.2"}
    repeated_headers = [
        (name, value) for name in ("Authorization", "Grpc-Metadata-Note") for value in ("first", "second")
    ]
    assert await metadata_for(CIMultiDict(repeated_headers)) == {
        "authorization": "first",
        "token": "first",
        "note": "first",
    }


async def test_deadlines(gateway):
    status, body = await gateway.post("/v3/kv/range", headers={"Grpc-Timeout": "500m"})
    assert (status, body["code"], body["message"]) == (504, 4, "context deadline exceeded")
    call = await gateway.service.calls.get()
    assert call.cancelled and call.deadline is not None
    call.reply(b"late")  # a late reply is ignored
    status, body = await gateway.post("/v3/watch", b"{}", headers={"Grpc-Timeout": "500m"})
    assert (status, body["error"]["grpc_code"]) == (504, 4)
    await (await gateway.stream()).until("cancelled")
    status, body = await gateway.post("/v3/kv/range", headers={"Grpc-Timeout": "soon"})
    assert (status, body["message"]) == (400, "invalid grpc-timeout: soon")
    # A timeout of zero means no deadline, as in etcd.
    assert (await gateway.post("/v3/kv/put", b"{}", headers={"Grpc-Timeout": "0S"}))[0] == 200


async def test_a_request_whose_body_arrives_after_its_deadline_is_not_executed(gateway):
    async def slow_body():
        yield b"{"
        await asyncio.sleep(0.05)
        yield b"}"

    status, response = await gateway.post("/v3/kv/range", slow_body(), headers={"Grpc-Timeout": "20m"})
    assert (status, response["message"]) == (504, "context deadline exceeded")
    assert gateway.service.calls.empty()


async def test_disconnect_cancels_the_call(gateway):
    task = asyncio.create_task(gateway.post("/v3/kv/range"))
    call = await gateway.service.calls.get()
    task.cancel()
    response = asyncio.create_task(gateway.session.post(gateway.url + "/v3/watch", data=b"{}"))
    stream = await gateway.stream()
    stream.send(1)
    (await response).close()
    await stream.until("cancelled")
    await until(lambda: call.cancelled and stream.call.cancelled)


async def test_large_reply(gateway):
    reply = RangeResponse(count=5000)
    for number in range(5000):
        reply.kvs.add(key=b"%d" % number)
    task = asyncio.create_task(gateway.post("/v3/kv/range"))
    (await gateway.service.calls.get()).reply(reply.SerializeToString())
    status, body = await task
    assert status == 200 and body["count"] == "5000"
    assert [base64.b64decode(kv["key"]) for kv in body["kvs"]] == [b"%d" % number for number in range(5000)]


# Streams


async def test_stream_in_both_directions(gateway):
    chunks = asyncio.Queue()

    async def body():
        while (chunk := await chunks.get()) is not None:
            yield chunk

    chunks.put_nowait(b'{"cancel_request":{"watch_id":1}}{"cancelRequest":')
    response_task = asyncio.create_task(gateway.session.post(gateway.url + "/v3/watch", data=body()))
    stream = await gateway.stream()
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


async def test_stream_that_fails_immediately_has_an_http_status(gateway):
    task = asyncio.create_task(gateway.post("/v3/watch", b"{}"))
    (await gateway.stream()).call.finish(Status.UNAVAILABLE, "etcdserver: no leader")
    status, body = await task
    assert (status, body["error"]["code"]) == (503, 14)
    task = asyncio.create_task(gateway.post("/v3/watch", b""))
    (await gateway.stream()).call.finish()
    assert await task == (200, "")
    task = asyncio.create_task(gateway.post("/v3/watch", b"{}"))
    await (await gateway.stream()).until("half_closed")
    await gateway.server.close()
    status, body = await task
    assert (status, body["error"]["message"]) == (503, "etcdserver: server stopped")


async def test_malformed_json(gateway):
    status, body = await gateway.post("/v3/watch", b"bad")
    assert (status, body["code"]) == (400, 3) and gateway.service.streams.empty()
    status, body = await gateway.post("/v3/watch", b'{"cancel_request":{}} {bad')
    assert (status, body["error"]["code"]) == (400, 3) and "ends within an object" in body["error"]["message"]
    await (await gateway.stream()).until("cancelled")


@pytest.mark.slow
async def test_stream_waits_for_a_slow_client(gateway):
    response_task = asyncio.create_task(gateway.session.post(gateway.url + "/v3/watch", data=b"{}"))
    stream = await gateway.stream()
    await stream.until("half_closed")
    line, count = "x" * 50_000, 600  # 30 MB: more than the sockets and both sides' buffers hold
    for number in range(count):
        stream.send(number, line)
    response = await response_task
    await wait_until_stable(lambda: stream.call.buffered_bytes)
    assert stream.call.buffered_bytes > 8 << 20 and stream.callbacks.empty()
    for number in range(count):
        assert json.loads(await response.content.readuntil(b"\n"))["result"].get("watch_id", "0") == str(
            number
        )
    await stream.until("drained")
    assert stream.call.buffered_bytes == 0
    response.close()


async def test_a_server_stream_takes_one_request(gateway):
    task = asyncio.create_task(gateway.post("/v3/maintenance/snapshot", b"{}{}"))
    stream = await gateway.stream()
    await stream.until("half_closed")
    assert stream.watch_ids == [0]
    stream.call.finish()
    assert (await task)[0] == 200


# Websockets


async def test_stream_over_a_websocket(gateway):
    async with gateway.session.ws_connect(gateway.url + "/v3/watch", protocols=["Bearer", "abc.1"]) as socket:
        assert socket.protocol == "Bearer"
        await socket.send_str('{"cancel_request":{"watch_id":1}}')
        stream = await gateway.stream()
        assert stream.call.metadata["token"] == "abc.1"
        await stream.until("message")
        await socket.send_str('{"cancel_request":{"watch_id":2}}\n{"cancel_request":{"watch_id":3}}')
        await stream.until("message")
        await stream.until("message")
        assert stream.watch_ids == [1, 2, 3]
        stream.send(5)
        assert await socket.receive_str() == '{"result":{"watch_id":"5"}}'
    await stream.until("cancelled")  # closing a websocket cancels the call: there is no half-close


async def test_a_websocket_ends_with_its_call(gateway):
    async with gateway.session.ws_connect(gateway.url + "/v3/watch") as socket:
        await socket.send_str("{}")
        (await gateway.stream()).call.finish(Status.UNAVAILABLE, "etcdserver: no leader")
        assert json.loads(await socket.receive_str())["error"]["grpc_code"] == 14
        assert (await socket.receive()).type == aiohttp.WSMsgType.CLOSE
    for path, sent, expected in (
        ("/v3/watch", "bad", {"code": 3}),
        ("/v3/kv/put", '{"value":"YQ=="}', {"prev_kv": {"value": "YQ=="}}),
    ):
        async with gateway.session.ws_connect(gateway.url + path) as socket:
            await socket.send_str(sent)
            assert json.loads(await socket.receive_str()).items() >= expected.items()
            assert (await socket.receive()).type == aiohttp.WSMsgType.CLOSE


# Access


async def test_a_browser_is_redirected_from_the_root_to_the_console(start):
    async def console(query):
        return Page("the console")

    gateway = await start()
    browser = {"Accept": "text/html,*/*;q=0.8"}
    async with gateway.session.get(gateway.url + "/", headers=browser) as response:
        assert response.status == 404, "this server has no console"
    gateway = await start(Route(CONSOLE, console))
    async with gateway.session.get(gateway.url + "/", headers=browser, allow_redirects=False) as response:
        # The location is relative, because a reverse proxy may serve the member under a path prefix.
        assert (response.status, response.headers["Location"]) == (302, "console")
    async with gateway.session.get(gateway.url + "/") as response:
        assert (response.status, await response.text()) == (404, "404 page not found\n")


async def test_hosts_and_origins(start):
    gateway = await start(cors=["http://good"], host_whitelist=["127.0.0.1"])
    async with gateway.session.get(gateway.url + "/version", headers={"Origin": "http://good"}) as response:
        assert response.headers["Access-Control-Allow-Origin"] == "http://good"
    async with gateway.session.get(gateway.url + "/version", headers={"Origin": "http://evil"}) as response:
        assert response.status == 200 and "Access-Control-Allow-Origin" not in response.headers
    async with gateway.session.get(gateway.url + "/version", headers={"Host": "evil:2379"}) as response:
        assert response.status == 421 and "--host-whitelist=evil" in await response.text()
    options = {"Origin": "http://good", "Access-Control-Request-Method": "POST"}
    async with gateway.session.options(gateway.url + "/v3/kv/put", headers=options) as response:
        assert response.status == 200 and "POST" in response.headers["Access-Control-Allow-Methods"]
    for headers, status in (
        ({"Origin": "http://evil", "Content-Type": "text/plain"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Origin": gateway.url}, 200),
    ):
        assert (await gateway.post("/v3/kv/put", b"", headers=headers))[0] == status
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await gateway.session.ws_connect(gateway.url + "/v3/watch", origin="http://evil")
    assert refused.value.status == 403
