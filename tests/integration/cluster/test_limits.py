"""Per-connection limits that are set by flags, tested on a real member."""

import socket

from kvstore.transport.wire import frames as h2
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import port_of


def send_pings(member, count):
    """Sends `count` pings in one write. Returns the member's limit of concurrent streams, the number of acknowledged
    pings, and the debug data of its GOAWAY frame ("" if it sent none)."""
    with socket.create_connection(("127.0.0.1", port_of(member.endpoint)), timeout=20) as sock:
        pings = h2.frame(h2.PING, 0, 0, b"12345678") * count
        sock.sendall(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0) + pings)
        streams = ack_count = 0
        file = sock.makefile("rb")
        while ack_count < count and (head := file.read(h2.FRAME_BYTES)):
            length_high, length_low, kind, flags, _ = h2.FRAME.unpack(head)
            payload = file.read(length_high << 8 | length_low)
            if kind == h2.SETTINGS and not flags & h2.ACK:
                streams = dict(h2.SETTING.iter_unpack(payload))[h2.MAX_CONCURRENT_STREAMS]
            elif kind == h2.PING and flags & h2.ACK:
                ack_count += 1
            elif kind == h2.GOAWAY:
                return streams, ack_count, payload[8:].decode()
        return streams, ack_count, ""


def test_client_that_pings_too_often_is_disconnected():
    with running_cluster() as cluster:
        (member,) = cluster.members
        streams, ack_count, goaway_reason = send_pings(member, 10)
        assert (streams, goaway_reason) == (10_000, "too_many_pings") and ack_count < 10
        member.stop()
        member.serve("--grpc-keepalive-min-time=0s", "--max-concurrent-streams=7")
        assert send_pings(member, 10) == (7, 10, "")
        assert not any("keepalive" in line["msg"] for line in member.log_lines() if line["level"] == "warn")
