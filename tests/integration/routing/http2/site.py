"""An application behind the proxy, and an HTTP/2 client whose flow control a test can steer."""

import asyncio
import contextlib
import hashlib
import random
from dataclasses import dataclass, field

import ngh2
from aiohttp import web

from tests.support.routing.instances import echo
from tools.launcher.certificates import client_context
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

HOSTS = ("shop.example", "blog.example")
DATA = random.Random(1).randbytes(3_000_000)


def digest(data):
    return hashlib.sha256(data).hexdigest()


async def run(program, *arguments, stdin=b"", **options):
    """Returns a program's exit status and its output."""
    pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
    command = ("timeout", "60", require_program(program), *arguments)
    process = await asyncio.create_subprocess_exec(*command, **pipes, **options)
    output, _ = await process.communicate(stdin)
    return process.returncode, output


class Site:
    def __init__(self, ca_file, stack):
        self.ca_file, self._stack = ca_file, stack
        self.may_finish = asyncio.Event()
        self.is_processing = asyncio.Event()

    @property
    def url(self):
        return f"https://{self.local.listener.address}"

    @property
    def port(self):
        return int(self.url.rpartition(":")[2])

    async def respond(self, request):
        match request.path.split("/")[1:]:
            case ["socket"]:
                return await echo(request)
            case ["bytes", count]:
                return web.Response(body=DATA[: int(count)])
            case ["status", status]:
                return web.Response(status=int(status), headers=request.query)
            case ["events" | "chunks" | "broken" | "stalled" as kind]:
                content_type = "text/event-stream" if kind == "events" else "text/plain"
                response = web.StreamResponse(headers={"Content-Type": content_type})
                await response.prepare(request)
                await response.write(b"data: tick\n\n" + b"\n" * int(request.query.get("padding", 0)))
                if kind in ("events", "stalled"):
                    await until(lambda: request.transport is None, timeout_s=600)
                elif kind == "broken":
                    request.transport.close()
                return response
            case ["process", count]:
                await request.content.readexactly(int(count))
                self.is_processing.set()
                await self.may_finish.wait()
            case ["slow"]:
                await self.may_finish.wait()
        lines = [f"{name.lower()}: {value}" for name, value in request.headers.items()]
        with contextlib.suppress(ConnectionError):
            lines.append(digest(await request.content.read()))
        return web.Response(text="\n".join([f"{request.method} {request.raw_path}", *lines]))

    async def curl(self, path, *flags, stdin=b""):
        return await run(
            "curl", "-s", "--noproxy", "*", "--cacert", self.ca_file, *flags, self.url + path, stdin=stdin
        )

    async def connect(self, window_bytes=1 << 30):
        context = client_context(self.ca_file)
        context.set_alpn_protocols(["h2"])
        transport, client = await asyncio.get_running_loop().create_connection(
            Http2Client, "127.0.0.1", self.port, ssl=context, server_hostname=HOSTS[0]
        )
        self._stack.callback(transport.abort)
        client.codec.set_local_window_size(window_bytes)
        return client


@dataclass
class Reply:
    id: int
    is_paused: bool  # whether the stream's window stays closed
    status: int = 0
    body: bytearray = field(default_factory=bytearray)
    is_complete: bool = False
    error_code: int | None = None

    async def closed(self):
        await until(lambda: self.error_code is not None, "the stream to close")
        return self


class Http2Client(asyncio.Protocol):
    """Sends headers without validating them."""

    def connection_made(self, transport):
        self.transport, self.replies, self.goaways = transport, {}, []
        self.codec = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration(auto_window_update=False))
        self.codec.initiate_connection()
        self.data_order = []  # the stream ID of each DATA frame

    def set_initial_window(self, size_bytes):
        self.codec.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: size_bytes})
        self.flush()

    def open_window(self, reply):
        self.codec.set_local_window_size(1 << 20, stream_id=reply.id)
        self.flush()

    def request(
        self,
        path="/",
        headers=(),
        *,
        method="GET",
        host=HOSTS[0],
        scheme="https",
        has_body=False,
        is_paused=False,
    ):
        fields = [(":method", method), (":scheme", scheme), (":authority", host), (":path", path), *headers]
        encoded = [(name.encode(), value.encode()) for name, value in fields]
        reply = Reply(self.codec.send_request(encoded, end_stream=not has_body), is_paused)
        self.replies[reply.id] = reply
        self.flush()
        return reply

    def send(self, reply, data, is_last=False):
        self.codec.send_data(reply.id, data, end_stream=is_last)
        self.flush()

    async def read_slowly(self, reply):
        """Opens the window of a paused stream by 2 kB at a time, until the stream is closed."""
        window_bytes = 65_535
        while reply.error_code is None and not self.transport.is_closing():
            window_bytes += 2000
            self.codec.set_local_window_size(window_bytes, stream_id=reply.id)
            self.flush()
            await asyncio.sleep(0.05)

    def flush(self):
        self.transport.write(self.codec.data_to_send())

    def data_received(self, data):
        with contextlib.suppress(ngh2.ConnectionStateError):
            self.codec.receive_data(data)
        for event in self.codec.events():
            match event:
                case ngh2.ResponseReceived(stream_id, headers, is_last):
                    reply = self.replies[stream_id]
                    reply.status, reply.is_complete = int(headers[0][1]), is_last
                case ngh2.DataReceived(stream_id, part, is_last):
                    reply = self.replies[stream_id]
                    reply.body += part
                    self.data_order.append(stream_id)
                    reply.is_complete = is_last
                    if not reply.is_paused:
                        with contextlib.suppress(ngh2.ConnectionStateError):
                            self.codec.acknowledge_received_data(len(part), stream_id)
                case ngh2.StreamClosed(stream_id, error_code):
                    self.replies[stream_id].error_code = error_code
                case ngh2.GoAwayReceived():
                    self.goaways.append(event.last_stream_id)
        self.flush()
