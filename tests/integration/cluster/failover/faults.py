"""A cluster of three members, any of which can hang, die or lose its peers. This needs no privileges."""

import asyncio
import contextlib
import functools
import threading

from kvstore.pb.internal_pb2 import PeerHello
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports, port_of

FAULTS = ("hangs", "is_cut_off", "dies")


class Faults:
    """Carries the traffic between members on the event loop of another thread. Each of FAULTS is a context manager."""

    def __init__(self, loop):
        self._loop = loop
        self._servers, self._tasks = [], set()
        self._blocked_fields = ()  # A connection stalls while its hello contains one of these encoded fields.

    @contextlib.contextmanager
    def hangs(self, member):
        member.pause()
        yield
        member.resume()

    @contextlib.contextmanager
    def is_cut_off(self, member):
        member_id = member.status().header.member_id
        self._blocked_fields = [
            PeerHello(**{end: member_id}).SerializeToString() for end in ("from_id", "to_id")
        ]
        yield
        self._blocked_fields = ()

    @contextlib.contextmanager
    def dies(self, member):
        member.close()
        yield
        member.start()

    def intercept(self, member):
        advertised, (port,) = port_of(member.peer_url), free_ports(1)
        member.set_flag("listen-peer-urls", f"http://127.0.0.1:{port}")
        start = asyncio.start_server(functools.partial(self._accept, port), "127.0.0.1", advertised)
        self._servers.append(asyncio.run_coroutine_threadsafe(start, self._loop).result())

    def _accept(self, port, reader, writer):
        self._tasks.add(asyncio.create_task(self._carry(port, reader, writer)))

    async def _carry(self, port, reader, writer):
        first_bytes = bytearray()

        async def copy(source, target):
            with contextlib.closing(target), contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    if source is reader:
                        first_bytes.extend(data[: 128 - len(first_bytes)])
                    while any(field in first_bytes for field in self._blocked_fields):  # noqa: ASYNC110
                        await asyncio.sleep(0.05)
                    target.write(data)

        with contextlib.closing(writer), contextlib.suppress(OSError):
            from_member, to_member = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, to_member), copy(from_member, writer))

    async def close(self):
        self._blocked_fields = ()
        for server in self._servers:
            server.close()
        await asyncio.gather(*self._tasks)


@contextlib.contextmanager
def faulty_cluster(flags=()):
    """Yields a running cluster and its Faults."""
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        thread, faults = threading.Thread(target=loop.run_forever, daemon=True), Faults(loop)
        thread.start()
        try:
            with running_cluster(size=3, flags=flags, prepare=faults.intercept) as cluster:
                yield cluster, faults
        finally:
            asyncio.run_coroutine_threadsafe(faults.close(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def member_with_id(cluster, member_id):
    return next(member for member in cluster.members if member.status().header.member_id == member_id)
