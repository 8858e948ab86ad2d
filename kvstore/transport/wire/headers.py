"""Decodes and caches the header blocks of requests, and encodes those of replies.

Clients repeat the same block for every RPC of one kind. As long as the HPACK dynamic table does not change, identical
blocks decode identically, so each decoded block (a `Head`) is cached, keyed by its encoded bytes. Any change to the
table clears the cache. Reply headers never use the dynamic table, so they are constants.
"""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from kvstore.rpc import Methods, Status, StreamMethod, UnaryHandler, UnaryMethod
from kvstore.transport.wire.call_metrics import CallCounts, CallMetrics
from kvstore.transport.wire.frames import literal
from kvstore.transport.wire.header_decoder import HeaderDecoder
from kvstore.transport.wire.limits import Limits

CLOCK_LAG_S: Final = 0.002
"""The maximum lag of the event loop's clock, in seconds. libuv truncates the time to milliseconds, and may read a clock
that advances only once per millisecond. Deadlines are extended by this much, so that a member never reports a timeout
before the client's own deadline. etcd's Go client would retry such an RPC, even a write."""
DEADLINE_TEXT: Final = "context deadline exceeded"
_TIMEOUT: Final = re.compile(rb"(\d{1,8})([HMSmun])")
_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
REPLY_HEADERS: Final = b"\x88\x0f\x10\x10application/grpc"
"""The encoded fields `:status: 200` and `content-type: application/grpc`. Neither is added to the dynamic table."""
OK_TRAILERS: Final = b"\x00\x0bgrpc-status\x010"
"""The encoded field `grpc-status: 0`."""
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_MESSAGE_BYTES_MAX: Final = 4096
_VERSION_LENGTH_MAX: Final = 32
INVALID_VERSION: Final = "etcdserver: invalid client api version"
"""The error for a version that is not valid UTF-8 and so cannot be a metric label, as in etcd 3.6 and later."""
FIELDS_FREE: Final = 64  # normal header blocks have fewer fields; extra fields count as control frames
_UNCOUNTED: Final = CallCounts("", "")  # the placeholder for heads without a method
# Larger blocks are not cached. The blocks that clients repeat are small, and a thousand large ones would waste memory.
CACHED_BLOCK_BYTES_MAX: Final = 4096
_FIELD_BYTES: Final = 200
"""The memory that a decoded header field needs in addition to its text: a tuple, two objects and a metadata entry."""
Fields = list[tuple[bytes, bytes]]


class Head:
    """A decoded request header block.

    If the request cannot be served, `refusal` holds the reply headers that say why. `is_grpc` is False for a plain HTTP
    request, whose `refusal` is used only by listeners without an HTTP server."""

    __slots__ = (
        "_metadata",
        "author",
        "counts",
        "encoding",
        "fast_handler",
        "fields",
        "is_grpc",
        "method",
        "refusal",
        "timeout_s",
    )

    def __init__(self, fields: Fields, counts: CallCounts) -> None:
        self.fields = fields
        self.counts = counts  # the metrics for RPCs with this head; unused without a method
        self.method: UnaryMethod | StreamMethod | None = None
        self.fast_handler: UnaryHandler | None = None
        """The method's handler if the fast path may call it, that is, if no header needs extra processing."""
        self.timeout_s: float | None = None
        self.encoding = b"identity"
        self.refusal: bytes | None = None
        self.is_grpc = True
        # The caller's identity for the audit log, cached for RPCs without a user. Caching is safe because a Head
        # belongs to one connection.
        self.author = b""
        self._metadata: Mapping[str, str] | None = None

    def memory_bytes(self) -> int:
        """Returns the approximate memory of the fields and of their copy in `metadata`."""
        size = 0
        for name, value in self.fields:
            size += _FIELD_BYTES + 2 * (len(name) + len(value))
        return size

    @property
    def metadata(self) -> Mapping[str, str]:
        """The request metadata, built on first use. As in etcd, the first value of a repeated name wins, because
        clients with call credentials send their token twice."""
        if self._metadata is None:
            self._metadata = {
                name.decode("latin-1").lower(): value.decode("utf-8", "replace")
                for name, value in reversed(self.fields)
                if not name.startswith(b":")
            }
        return self._metadata


class HeadReader:
    """One connection's HPACK decoder, with a cache of decoded heads."""

    def __init__(self, methods: Methods, limits: Limits, call_metrics: CallMetrics | None = None) -> None:
        self._methods = methods
        self._call_metrics = call_metrics or CallMetrics()
        self._entries_max = limits.head_cache_entries
        self._decoder = HeaderDecoder(limits.header_list_bytes)
        self.seen: dict[bytes, Head] = {}  # the cache, by block; read-only outside this class
        self.cached_bytes = 0  # the memory that `seen` needs
        self.decoded_bytes = 0  # bytes decoded on cache misses; the connection reads and resets this count

    def read(self, block: bytes) -> Head:
        head = self.seen.get(block)
        return head if head is not None else self._decode(block)

    def clear_cache(self) -> None:
        self.seen.clear()
        self.cached_bytes = 0

    def _decode(self, block: bytes) -> Head:
        self.decoded_bytes += len(block)
        head = _interpret(self._decoder.decode(block), self._methods, self._call_metrics)
        if self._decoder.has_table_changed:
            self.clear_cache()
        elif len(self.seen) < self._entries_max and len(block) <= CACHED_BLOCK_BYTES_MAX:
            self.seen[block] = head
            self.cached_bytes += len(block) + head.memory_bytes()
        return head


def _interpret(fields: Fields, methods: Methods, call_metrics: CallMetrics) -> Head:
    head = Head(fields, _UNCOUNTED)
    path = verb = content_type = version = b""
    for name, value in fields:
        if name == b":path":
            path = value
        elif name == b":method":
            verb = value
        elif name == b"content-type":
            content_type = value
        elif name == b"grpc-timeout":
            head.timeout_s = timeout_s(value)
        elif name == b"grpc-encoding":
            head.encoding = value
        elif name == b"client-api-version":
            version = version or value  # the first value wins, as for all metadata
    head.is_grpc = content_type.startswith(b"application/grpc")
    if verb != b"POST":
        head.refusal = literal(":status", "405")
    elif not head.is_grpc:
        head.refusal = literal(":status", "415")
    elif head.timeout_s is not None and head.timeout_s < 0:
        head.refusal = refusal(Status.INTERNAL, "malformed grpc-timeout")
    elif head.timeout_s == 0:
        # etcd's Go client retries a write that has just timed out, with a timeout of 0. The write must not take effect
        # a second time.
        head.refusal = refusal(Status.DEADLINE_EXCEEDED, DEADLINE_TEXT)
    elif head.encoding not in (b"identity", b"gzip"):
        text = f'grpc: Decompressor is not installed for grpc-encoding "{head.encoding.decode("latin-1")}"'
        head.refusal = refusal(Status.UNIMPLEMENTED, text) + literal("grpc-accept-encoding", "identity,gzip")
    else:
        method_path = path.decode("latin-1")
        head.method = methods.get(method_path)
        if head.method is None:
            head.refusal = refusal(Status.UNIMPLEMENTED, unknown_method(method_path, methods))
        elif (client_version := _text(version)) is None:
            head.method = None
            head.refusal = refusal(Status.INVALID_ARGUMENT, INVALID_VERSION)
        else:
            head.counts = call_metrics.counts(method_path, client_version[:_VERSION_LENGTH_MAX])
            if isinstance(head.method, UnaryMethod) and head.timeout_s is None and len(fields) <= FIELDS_FREE:
                head.fast_handler = head.method.handler
    return head


def _text(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def unknown_method(path: str, methods: Methods) -> str:
    service, slash, method = path.lstrip("/").rpartition("/")
    if not slash or not path.startswith("/"):
        return f'malformed method name: "{path}"'
    if any(known.startswith(f"/{service}/") for known in methods):
        return f"unknown method {method} for service {service}"
    return f"unknown service {service}"


def trailers(status: int, message: str) -> bytes:
    """Encodes grpc-status and, if `message` is not empty, a percent-encoded grpc-message."""
    block = literal("grpc-status", str(int(status)))
    if message:
        block += literal("grpc-message", _escaped(message))
    return block


def _escaped(message: str) -> str:
    """Percent-encodes a message and truncates it, but never within an escape. Truncation is needed because one
    character can expand to twelve bytes, and the header block must fit in one frame and in the 8 KiB of headers that
    grpc-core accepts."""
    escaped = quote(message[:_MESSAGE_BYTES_MAX], safe=_PRINTABLE)[:_MESSAGE_BYTES_MAX]
    partial_escape = escaped.rfind("%", -2)
    return escaped[:partial_escape] if partial_escape >= 0 else escaped


def refusal(status: int, message: str) -> bytes:
    """Returns a trailers-only reply: the headers and trailers in one block."""
    return REPLY_HEADERS + trailers(status, message)


def timeout_s(value: bytes) -> float:
    """Returns the value of a grpc-timeout header in seconds, or -1 if it is malformed."""
    match = _TIMEOUT.fullmatch(value)
    return int(match[1]) * _UNITS[match[2]] if match else -1.0
