"""Parses the header blocks of responses, and determines the gRPC status of a call from the way it ended. Pure.

The client offers no dynamic HPACK table, so equal blocks have equal meanings, and their decoded form is cached. Some
servers use a dynamic table anyway, so nothing is cached while the table has entries.
"""

from enum import Enum
from functools import cached_property
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from hpack import Decoder
from hpack.exceptions import HPACKError, OversizedHeaderListError

from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import ConnectionFault

HEADER_LIST_BYTES_MAX = 64 << 10
_CACHED_BLOCKS_MAX = 256
_CACHED_BLOCK_BYTES_MAX = 1024


class Delivery(Enum):
    """Whether the server may have processed a call that failed."""

    SENT = "the server may have processed it"
    REFUSED = "the server says that it did not look at it"
    UNSENT = "not a byte of it left this client"


class Ending(NamedTuple):
    """The final status of an RPC. `text` is the server's message, if it sent one."""

    status: Status
    text: str = ""
    delivery: Delivery = Delivery.SENT

    @staticmethod
    def unsent(text: str) -> Ending:
        """Returns the status of an RPC for which there was no connection."""
        return Ending(Status.UNAVAILABLE, text, Delivery.UNSENT)

    @staticmethod
    def too_late() -> Ending:
        """Returns the status of an RPC whose deadline passed before it started."""
        return Ending(Status.DEADLINE_EXCEEDED, "no time is left for the call", Delivery.UNSENT)


# https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md
_STATUS_BY_HTTP_CODE = {
    400: Status.INTERNAL,
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.UNIMPLEMENTED,
    **dict.fromkeys((429, 502, 503, 504), Status.UNAVAILABLE),
}

_INADEQUATE_SECURITY = 12
# https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md#errors
_STATUS_BY_RESET_CODE = {
    **dict.fromkeys(range(_INADEQUATE_SECURITY), Status.INTERNAL),
    h2.REFUSED_STREAM: Status.UNAVAILABLE,
    h2.CANCEL: Status.CANCELLED,
    h2.ENHANCE_YOUR_CALM: Status.RESOURCE_EXHAUSTED,
    _INADEQUATE_SECURITY: Status.PERMISSION_DENIED,
}
_ERROR_CODE_NAMES = (
    "NO_ERROR PROTOCOL_ERROR INTERNAL_ERROR FLOW_CONTROL_ERROR SETTINGS_TIMEOUT STREAM_CLOSED FRAME_SIZE_ERROR "
    "REFUSED_STREAM CANCEL COMPRESSION_ERROR CONNECT_ERROR ENHANCE_YOUR_CALM INADEQUATE_SECURITY HTTP_1_1_REQUIRED"
).split()


def code_name(code: int) -> str:
    return _ERROR_CODE_NAMES[code] if code < len(_ERROR_CODE_NAMES) else f"error {code}"


def reset_ending(code: int, *, answered: bool) -> Ending:
    """Returns the status of an RPC that the server reset with this HTTP/2 error code. If `answered` is true, part of
    the response had arrived, so the server has processed the RPC regardless of the code."""
    delivery = Delivery.REFUSED if code == h2.REFUSED_STREAM and not answered else Delivery.SENT
    return Ending(
        _STATUS_BY_RESET_CODE.get(code, Status.UNKNOWN),
        f"the server reset the stream with {code_name(code)}",
        delivery,
    )


class Head(NamedTuple):
    """A parsed header block.

    `http` is the HTTP status code (:status), or 0 for trailers. `ending` is the RPC's status if this block ends the
    stream. `refusal` is the error if the response is not gRPC, and None for a gRPC response or for trailers."""

    http: int
    encoding: bytes
    ending: Ending
    refusal: Ending | None


_NO_STATUS = Ending(Status.UNKNOWN, "the server ended the call without a grpc-status")
_HEADERS, _TRAILERS = Head(200, b"identity", _NO_STATUS, None), Head(0, b"identity", Ending(Status.OK), None)
USUAL_BLOCKS = {
    bytes.fromhex("880f10106170706c69636174696f6e2f67727063"): _HEADERS,  # kvstore
    bytes.fromhex("000b677270632d7374617475730130"): _TRAILERS,
    bytes.fromhex("20880f108b1d75d0620d263d4c4d6564"): _HEADERS,  # the first response of etcd
    bytes.fromhex("880f108b1d75d0620d263d4c4d6564"): _HEADERS,
    bytes.fromhex("00889acac8b21234da8f013000899acac8b5254207317f00"): _TRAILERS,
}
"""The blocks of successful responses. Each cache starts with them, so that a short command does not import hpack."""


class HeadReader:
    """The HPACK decoder of one connection, with a cache of the header blocks that it has decoded."""

    def __init__(self) -> None:
        self._cache = dict(USUAL_BLOCKS)

    @cached_property
    def _decoder(self) -> Decoder:
        decoder = Decoder(max_header_list_size=HEADER_LIST_BYTES_MAX)
        decoder.header_table_size = 0
        return decoder

    def read(self, block: bytes) -> Head:
        """Decodes a header block. Raises ConnectionFault if it is malformed or too large."""
        head = self._cache.get(block)
        return head if head is not None else self._decode(block)

    def _decode(self, block: bytes) -> Head:
        try:
            fields = {bytes(name): bytes(value) for name, value in self._decoder.decode(block, raw=True)}
        except OversizedHeaderListError as error:
            raise ConnectionFault(h2.ENHANCE_YOUR_CALM, f"header list too large: {error}") from None
        except (HPACKError, IndexError, ValueError) as error:
            raise ConnectionFault(h2.COMPRESSION_ERROR, f"header block cannot be decoded: {error}") from None
        head = _parse_head(fields)
        if self._decoder.header_table.dynamic_entries:
            self._cache.clear()
        elif len(self._cache) < _CACHED_BLOCKS_MAX and len(block) <= _CACHED_BLOCK_BYTES_MAX:
            self._cache[block] = head
        return head


def _parse_head(fields: dict[bytes, bytes]) -> Head:
    http_status = fields.get(b":status", b"0")
    if not http_status.isdigit() or len(http_status) > 3:
        raise ConnectionFault(h2.PROTOCOL_ERROR, f"a :status of {http_status!r}")
    http, refusal = int(http_status), None
    content_type = fields.get(b"content-type", b"")
    if http not in (0, 200):
        refusal = Ending(
            _STATUS_BY_HTTP_CODE.get(http, Status.UNKNOWN), f"the server responded with HTTP status {http}"
        )
    elif http == 200 and not content_type.startswith(b"application/grpc"):
        text = f'the server responded with content type "{content_type.decode("latin-1")}", not with gRPC'
        refusal = Ending(Status.UNKNOWN, text)
    grpc_status = fields.get(b"grpc-status")
    if grpc_status is not None:
        text = unquote_to_bytes(fields.get(b"grpc-message", b"")).decode("utf-8", "replace")
        ending = Ending(_status(grpc_status), text)
    else:
        ending = refusal or _NO_STATUS
    return Head(http, fields.get(b"grpc-encoding", b"identity"), ending, refusal)


def _status(value: bytes) -> Status:
    code = int(value) if value.isdigit() and len(value) < 4 else -1
    return Status(code) if code in Status._value2member_map_ else Status.UNKNOWN
