"""Invariants that a connection keeps between method calls: byte counts are correct, limits hold, and no data is
queued that could be sent."""

from kvstore.transport.wire import frames as h2


def check(connection):
    """Asserts the invariants. This reads private state because a wrong byte count would otherwise show only hours
    later, when it reaches a limit."""
    limits, sender = connection._limits, connection.sender
    streams = connection.streams
    queued_bytes = partial_bytes = 0
    for stream_id, stream in streams.items():
        assert stream_id & 1 and stream_id <= connection.last_stream, stream_id
        assert not stream.cancelled, f"stream {stream_id} has ended but was not removed"
        pending_bytes = sum(map(len, stream.pending or ()))
        assert stream.pending_bytes == pending_bytes, (stream_id, stream.pending_bytes, pending_bytes)
        if pending_bytes:
            assert stream_id in sender._blocked or stream.window <= 0, (
                f"stream {stream_id} has data that could be sent"
            )
        queued_bytes += pending_bytes
        partial_bytes += stream.reader.partial_bytes if stream.reader is not None else 0
        partial_bytes += len(stream.message or b"")
    for stream_id, stream in sender._blocked.items():
        assert streams.get(stream_id) is stream and stream.pending, (
            f"{stream_id} is blocked with nothing to send"
        )
    assert sender.queued_bytes == queued_bytes
    assert connection._partial_bytes == partial_bytes
    if sender.window > 0 and not sender._is_socket_full and not sender.is_over_limit:
        assert not sender._blocked, "a stream is blocked although the window and the socket have room"
    assert len(streams) <= limits.max_concurrent_streams
    assert len(connection.unparsed) < h2.MAX_FRAME_BYTES + h2.FRAME_BYTES
    assert len(connection._header_block or b"") <= limits.header_block_bytes
    assert partial_bytes <= limits.partial_bytes
    assert queued_bytes <= limits.queued_bytes
    assert sender._output_bytes <= limits.queued_bytes
