"""A TCP server for a test, which leaves no connection open."""

import asyncio
import contextlib
import socket


@contextlib.asynccontextmanager
async def tcp_server(handler, *, port=0, context=None):
    """Yields the address, 127.0.0.1:PORT. At the end, handlers that still run are cancelled, and all connections are
    closed. An exception in a handler, other than the loss of its connection, is raised here."""
    tasks = set()

    async def serve(reader, writer):
        task = asyncio.current_task()
        tasks.add(task)
        try:
            await handler(reader, writer)
        except ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", port, ssl=context)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


@contextlib.contextmanager
def busy_server():
    """Yields a socket whose listen queue is full, so that the kernel drops further SYNs, and its address."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        socket.create_connection(server.getsockname()),
    ):
        server.settimeout(10)
        yield server, f"127.0.0.1:{server.getsockname()[1]}"
