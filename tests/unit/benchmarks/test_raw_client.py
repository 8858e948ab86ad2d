"""The benchmarks' raw client follows HTTP/2's flow control rules, however long it runs."""

from benchmarks.harness import raw_client
from benchmarks.harness.raw_client import RawConnection
from kvstore.transport.wire import frames as h2


class Transport:
    def __init__(self):
        self.written = b""

    def write(self, data):
        self.written += data


def test_window_updates_return_only_what_data_used(monkeypatch):
    """The stream needs window updates too, or a snapshot of more than 2 GiB would never finish. If the client also
    returned the bytes of frames other than DATA, the window would exceed its maximum after millions of calls, and the
    server would close the connection."""
    monkeypatch.setattr(raw_client, "WINDOW_AGAIN", 1000)
    connection, transport = RawConnection("a"), Transport()
    connection.connection_made(transport)
    stream = connection.open("/a", None, None)
    transport.written = b""
    data = h2.frame(h2.DATA, 0, stream, b"d" * 90)
    for _ in range(20):
        connection.data_received(h2.frame(h2.PING, h2.ACK, 0, b"12345678") + data[:50])
        connection.data_received(data[50:])
    assert transport.written == b"".join(
        h2.frame(h2.WINDOW_UPDATE, 0, stream_id, h2.U32.pack(12 * 90)) for stream_id in (stream, 0)
    )


def test_a_large_request_waits_for_the_window_of_its_stream():
    """etcd resets a stream that exceeds its window, which starts at 64 KiB."""
    connection, transport = RawConnection("a"), Transport()
    connection.connection_made(transport)
    connection.data_received(h2.frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(1 << 20)))
    transport.written = b""
    connection.call("/a", b"#" * 200_000, None, None)
    assert 0 < transport.written.count(b"#") <= 65_535
    connection.call("/a", b"small request", None, None)
    assert b"small request" in transport.written
    connection.data_received(h2.frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, 100_000)))
    assert 65_535 < transport.written.count(b"#") <= 100_000
    connection.data_received(h2.frame(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(100_005)))
    assert transport.written.count(b"#") == 200_000
