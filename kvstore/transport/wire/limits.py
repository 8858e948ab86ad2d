"""The limits of one client connection. The comments name the attack or failure that a limit guards against."""

from dataclasses import dataclass

from kvstore.shared.scheduler import STEP_ITEMS


@dataclass(frozen=True)
class Limits:
    """Sizes are in bytes, times in seconds, and rates per second."""

    max_message_bytes: int = (3 << 19) + (512 << 10)  # as in etcd: --max-request-bytes plus 512 KiB
    max_concurrent_streams: int = 10_000  # etcd has no limit; its clients open fewer streams than this
    stream_window_bytes: int = 4 << 20  # larger than any message, so a unary RPC needs no window update
    connection_window_bytes: int = 1 << 30
    slice_frames: int = STEP_ITEMS  # work allowed per step, measured as a number of small DATA frames
    header_block_bytes: int = 16 << 10  # CONTINUATION flood; decoding this much Huffman code takes 3 ms
    header_list_bytes: int = 64 << 10  # HPACK bomb
    partial_bytes: int = 40 << 20  # unfinished messages on all streams of the connection
    partial_bytes_of_all: int = 1 << 62  # the same for all connections; above it large RPCs are rejected
    turn_bytes: int = 512 << 10
    """The bytes of replies that may be produced per event-loop iteration, which takes about 0.5 ms. Guards against many
    large RPCs."""
    sent_bytes: int = 1 << 20
    """The bytes that may be sent per event-loop iteration. Without this limit, a large reply to a client with a large
    flow-control window would block the loop."""
    queued_bytes: int = 256 << 20  # replies held back because the client does not read or open its window
    congested_bytes: int = 8 << 20  # unsent replies; above this size, further range requests wait
    congested_bytes_of_all: int = 32 << 20  # the same for all connections; affects only slow clients
    resets_per_s: float = 200.0  # rapid reset (CVE-2023-44487)
    resets_burst: float = 1000.0
    control_frames_per_s: float = 1000.0  # PING, SETTINGS and empty-DATA floods
    control_frames_burst: float = 2000.0
    penalty_s: float = 2.0  # how long new connections from an address that flooded are left unread
    preface_timeout_s: float = 10.0  # guards against a connection that sends nothing
    keepalive_min_time_s: float = 5.0  # --grpc-keepalive-min-time
    keepalive_interval_s: float = 7200.0  # --grpc-keepalive-interval; no pings if this or the timeout is 0
    keepalive_timeout_s: float = 20.0
    head_cache_entries: int = 1024
