"""Moves a connection to another process, unnoticed by its client. Pure: protocol.py has the socket.

    can_move() ─► export() ─► plain data, and the socket ─► restore()

Only connections move whose open calls change nothing, so these are simply made again on the other side. A reply that
has begun must be sent to its end first. The process that borrows a connection holds all new calls from the first one on
that it does not serve.
"""

from __future__ import annotations

from typing import Any

from kvstore.rpc import UnaryMethod
from kvstore.transport.wire.connection import Connection
from kvstore.transport.wire.sender import Stream

Handover = dict[str, Any]
"""All that both ends of a connection have agreed on, and input that is not handled yet. Of builtin types only."""


def can_move(connection: Connection, after: int = 0) -> bool:
    """after: calls up to this stream number must have ended."""
    return not (connection.sender.output or connection.is_in_block) and all(
        number > after and stream.remote_closed and not stream.headers_sent
        for number, stream in connection.streams.items()
    )


def export(connection: Connection) -> Handover:
    """Requires can_move(). The connection must not be used afterwards."""
    sender, streams = connection.sender, list(connection.streams.values())
    for stream in streams:
        connection.forget(stream)
    sender.close()
    connection.on_unwanted = None
    return {
        "table": connection.heads.table,
        "last_stream": connection.last_stream,
        "is_closing": connection.is_closing,
        "unacknowledged_bytes": connection.unacknowledged_bytes,
        "windows": (sender.window, sender.stream_window, sender.frame_bytes),
        "calls": [
            (each.number, each.head.fields, each.request, each.window, each.deadline) for each in streams
        ],
        "input": bytes(connection.held or b"") + connection.unparsed,
    }


def restore(connection: Connection, handover: Handover) -> None:
    """connection: a new one. receive(b"") goes on with its input."""
    sender = connection.sender
    sender.take_output()  # the client has had the settings
    sender.window, sender.stream_window, sender.frame_bytes = handover["windows"]
    connection.heads.restore(handover["table"])
    connection.has_received_preface = True
    connection.last_stream, connection.is_closing = handover["last_stream"], handover["is_closing"]
    connection.unacknowledged_bytes = handover["unacknowledged_bytes"]
    connection.unparsed = handover["input"]
    for number, fields, request, window, deadline in handover["calls"]:
        head = connection.heads.head_of(fields)
        assert isinstance(head.method, UnaryMethod), "both sides serve it"
        stream = connection.streams[number] = Stream(connection, number, head, window, connection.now)
        stream.remote_closed, stream.deadline, stream.request = True, deadline, request
        head.method.handler(stream, request)
    connection.check_deadlines(connection.now)
