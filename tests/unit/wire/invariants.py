"""Invariants that a connection keeps between method calls: byte counts are correct, limits hold, and no data is
queued that could be sent."""

from kvstore.transport.wire import frames as h2


def check(connection):
    """Asserts the invariants. This reads private state because a wrong byte count would otherwise show only hours
    later, when it reaches a limit."""
    limits, sender = connection._limits, connection.sender
    streams = connection.streams
    queued = partial = 0
    for number, stream in streams.items():
        assert number & 1 and number <= connection.last_stream, number
        assert not stream.cancelled, f"stream {number} has ended but was not removed"
        pending = sum(map(len, stream.pending or ()))
        assert stream.pending_bytes == pending, (number, stream.pending_bytes, pending)
        if pending:
            assert number in sender._blocked or stream.window <= 0, (
                f"stream {number} has data that could be sent"
            )
        queued += pending
        partial += stream.reader.partial_bytes if stream.reader is not None else 0
        partial += len(stream.message or b"")
    for number, stream in sender._blocked.items():
        assert streams.get(number) is stream and stream.pending, f"{number} is blocked with nothing to send"
    assert sender._queued_bytes == queued
    assert connection._partial_bytes == partial
    if sender.window > 0 and not sender._is_socket_full and not sender.is_over_limit:
        assert not sender._blocked, "a stream is blocked although the window and the socket have room"
    assert len(streams) <= limits.max_concurrent_streams
    assert len(connection.unparsed) < h2.MAX_FRAME_BYTES + h2.FRAME_BYTES
    assert len(connection._header_block or b"") <= limits.header_block_bytes
    assert partial <= limits.partial_bytes
    assert queued <= limits.queued_bytes
    assert sender._output_bytes <= limits.queued_bytes
