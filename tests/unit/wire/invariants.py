"""Invariants of a connection between any two calls: sums are right, limits hold, and nothing waits that could be
sent."""

from kvstore.transport.wire import frames as h2


def check(connection):
    """Reads private state on purpose: a wrong sum would be visible from outside only hours later, when it reaches a
    limit."""
    limits, sender = connection._limits, connection.sender
    streams = connection.streams
    queued = partial = 0
    for number, stream in streams.items():
        assert number & 1 and number <= connection.last_stream, number
        assert not stream.cancelled, f"{number} has ended and is still here"
        pending = sum(map(len, stream.pending or ()))
        assert stream.pending_bytes == pending, (number, stream.pending_bytes, pending)
        if pending:
            assert number in sender._blocked or stream.window <= 0, f"{number} waits for nothing"
        queued += pending
        partial += stream.reader.partial_bytes if stream.reader is not None else 0
        partial += len(stream.message or b"")
    for number, stream in sender._blocked.items():
        assert streams.get(number) is stream and stream.pending, f"{number} is blocked with nothing to send"
    assert sender._queued_bytes == queued
    assert connection._partial_bytes == partial
    if sender.window > 0 and not sender._is_socket_full and not sender.is_over_limit:
        assert not sender._blocked, "there is a window and a socket, and something waits"
    assert len(streams) <= limits.max_concurrent_streams
    assert len(connection.unparsed) < h2.MAX_FRAME_BYTES + h2.FRAME_BYTES
    assert len(connection._block or b"") <= limits.header_block_bytes
    assert partial <= limits.partial_bytes
    assert queued <= limits.queued_bytes
    assert sender._output_bytes <= limits.queued_bytes
