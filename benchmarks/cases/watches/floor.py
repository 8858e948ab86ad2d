"""A trivial server that shows the floor of a deployment: the time that the sockets and the client need.

It has three processes, like a cluster. The process that receives a put prepares one frame with the event, and passes it
to the others. Each process then writes that frame to each of its watchers. There is no log, consensus or store.

The server understands only the deployment's client: a connection has either one watch or only puts, the puts rotate
over the processes, and all puts of a connection fit into HTTP/2's initial window.
"""

import asyncio
import contextlib
import itertools
import os
import socket
import sys
from types import SimpleNamespace

import uvloop

from kvstore.pb.etcdserverpb_pb2 import PutRequest, PutResponse, ResponseHeader, WatchResponse
from kvstore.transport.wire.frames import DATA, END_STREAM, FRAME, FRAME_BYTES, PREFACE, U32, frame

FLOOR = "floor"
PROCESSES = 3
WATCH_STREAM = 1
MESSAGE_AT = 5
"""The bytes before a gRPC message: the compression flag and the length."""


@contextlib.asynccontextmanager
async def cluster():
    """Starts the processes, and yields an object with their `endpoints` and with the processes as `members`."""
    async with contextlib.AsyncExitStack() as stack:
        # Each process reads frames from the first socket of its pair.
        pairs = [socket.socketpair(type=socket.SOCK_DGRAM) for _ in range(PROCESSES)]
        for end in itertools.chain(*pairs):
            stack.enter_context(end)
        started = SimpleNamespace(endpoints=[], members=[])
        for number, (inbox, _) in enumerate(pairs):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            descriptors = [listener.fileno(), inbox.fileno(), *(outbox.fileno() for _, outbox in pairs)]
            command = [sys.executable, "-m", __name__, *map(str, (number, *descriptors))]
            process = await asyncio.create_subprocess_exec(*command, pass_fds=descriptors)
            stack.push_async_callback(process.wait)
            stack.callback(process.kill)
            started.endpoints.append(f"127.0.0.1:{listener.getsockname()[1]}")
            started.members.append(process)
        yield started


class Server:
    """One of the processes. `inbox` and `outboxes` are file descriptors."""

    def __init__(self, number, inbox, *outboxes):
        self._revisions = itertools.count(number + 1, PROCESSES)
        self._inbox, self._outboxes = inbox, outboxes
        self._watchers = []  # file descriptors

    async def run(self, listener):
        asyncio.get_running_loop().add_reader(self._inbox, self._write_to_watchers)
        server = await asyncio.start_server(self._serve, sock=socket.socket(fileno=listener))
        await server.serve_forever()

    def _write_to_watchers(self):
        event_frame = os.read(self._inbox, 1 << 16)
        for watcher in self._watchers:
            os.write(watcher, event_frame)

    async def _serve(self, reader, writer):
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readexactly(len(PREFACE))
            while True:
                high, low, kind, flags, stream = FRAME.unpack(await reader.readexactly(FRAME_BYTES))
                payload = await reader.readexactly(high << 8 | low)
                if kind == DATA and flags & END_STREAM:
                    response = self._put(PutRequest.FromString(payload[MESSAGE_AT:]))
                    writer.write(_frame_of(response, stream, END_STREAM))
                elif kind == DATA:
                    self._watchers.append(writer.get_extra_info("socket").fileno())
                    writer.write(_frame_of(WatchResponse(created=True), WATCH_STREAM))

    def _put(self, request):
        header = ResponseHeader(revision=next(self._revisions))
        kv = {"key": request.key, "value": request.value, "mod_revision": header.revision}
        event_frame = _frame_of(WatchResponse(header=header, events=[{"kv": kv}]), WATCH_STREAM)
        for outbox in self._outboxes:
            os.write(outbox, event_frame)
        return PutResponse(header=header)


def _frame_of(message, stream, flags=0):
    encoded = message.SerializeToString()
    return frame(DATA, flags, stream, b"\0" + U32.pack(len(encoded)) + encoded)


if __name__ == "__main__":
    process_number, listening_descriptor, *mailboxes = map(int, sys.argv[1:])
    uvloop.run(Server(process_number, *mailboxes).run(listening_descriptor))
