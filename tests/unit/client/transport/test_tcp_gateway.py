"""TCP forwarding, as used by the gateway and by a member after a cutover."""

import asyncio

import uvloop

from kvstore.client.transport import liveness
from kvstore.client.transport.tcp_gateway import Gateway


def test_no_timer_inspects_a_closed_connection(monkeypatch):
    """Members run on uvloop, whose closed sockets raise ValueError instead of OSError."""
    monkeypatch.setattr(liveness, "ACKNOWLEDGED_WITHIN_S", 0.05)
    loop_errors = []

    async def echo(reader, writer):
        writer.write(await reader.read())
        writer.close()

    async def forward_one():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(context))
        async with await asyncio.start_server(echo, "127.0.0.1", 0) as member:
            gateway = Gateway([member.sockets[0].getsockname()], retry_delay_s=0.0)
            async with await asyncio.start_server(gateway.serve, "127.0.0.1", 0) as listener:
                reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
                writer.write(b"hello")
                writer.write_eof()
                assert await reader.read() == b"hello"
                writer.close()
                await asyncio.sleep(liveness.ACKNOWLEDGED_WITHIN_S * 3)  # wait until all timers have fired

    uvloop.run(forward_one())
    assert loop_errors == []
