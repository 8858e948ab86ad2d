"""Makes one gRPC request on a dedicated blocking socket, with as few imports as possible."""

import socket
import struct
lazy from collections.abc import Sequence

lazy from kvstore.client.errors import ClientError, OutcomeUnknown, from_ending, repeatable
lazy from kvstore.client.transport.replies import HeadReader
lazy from kvstore.rpc import Status

CONNECT_TIMEOUT_S, RESPONSE_TIMEOUT_S = 0.25, 5.0
HOST_BYTES_MAX = 100  # keeps the length of the :authority header within one byte
MESSAGE_BYTES_MAX = 16_000  # fits into one frame
OK_HEADERS = (
    bytes.fromhex("880f10106170706c69636174696f6e2f67727063"),  # kvstore
    bytes.fromhex("20880f108b1d75d0620d263d4c4d6564"),  # etcd
)
"""The HPACK-encoded header blocks of a typical response: HTTP status 200 and gRPC's content type."""
OK_TRAILERS = (
    bytes.fromhex("000b677270632d7374617475730130"),
    bytes.fromhex("00889acac8b21234da8f013000899acac8b5254207317f00"),
)
"""The trailer blocks of a successful response: grpc-status 0."""


class Unusual(Exception):
    """The plaintext path cannot handle the command. Nothing has taken effect, so kvctl can start over."""


class Failed(Exception):
    """The request failed and must not be retried. The argument is the ClientError, or a message if the request was a
    write that may have taken effect."""

    @property
    def error(self) -> ClientError:
        reason = self.args[0]
        return OutcomeUnknown(reason) if isinstance(reason, str) else reason


# HTTP/2's frame types, frame flags and error codes (RFC 9113).
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 7, 8, 9
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 1, 1, 4, 8, 0x20
REFUSED_STREAM = 7
FRAME = struct.Struct(">HBBBI")  # length (its upper 16 and lower 8 bits), type, flags, stream
WINDOW_MAX = 2**31 - 1


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME.pack(len(payload) >> 8, len(payload) & 0xFF, kind, flags, stream) + payload


def _header(name: str, value: str) -> bytes:
    """Encodes a header in HPACK, as a literal without indexing or Huffman coding."""
    return b"\0%c%b%c%b" % (len(name), name.encode(), len(value), value.encode())


CONNECTION_PREFACE = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    # Disable the header table and server push, and accept a response of any size.
    + _frame(SETTINGS, 0, 0, struct.pack(">HIHIHI", 1, 0, 2, 0, 4, WINDOW_MAX))
    + _frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_MAX - 65_535))
)


class Broken(Exception):
    """The RPC ended without a response."""


class Server:
    """A server that the plaintext path contacts, with a new plaintext connection for each request."""

    def __init__(self, name: str, host: str, port: int) -> None:
        """`name` is the endpoint as the user wrote it."""
        self.name = name
        self._address = host, port

    def call(self, method: str, request: bytes, *, is_write: bool = False) -> bytes:
        """Sends a request to a member that knows a leader, and returns the serialized response. `method` is
        SERVICE/METHOD in etcd's API. Raises Unusual and Failed."""
        host = self._address[0]
        if len(request) > MESSAGE_BYTES_MAX or len(host) > HOST_BYTES_MAX:
            raise Unusual
        try:
            connection = socket.create_connection(self._address, CONNECT_TIMEOUT_S)
        except OSError, UnicodeError:  # An invalid host name raises UnicodeError.
            raise Unusual from None
        with connection:
            try:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection.sendall(CONNECTION_PREFACE)
                first_bytes = connection.recv(1 << 16)
            except OSError:
                raise Unusual from None
            if first_bytes[3:4] != bytes((SETTINGS,)):  # the type of the server's first frame
                raise Unusual
            try:
                connection.settimeout(RESPONSE_TIMEOUT_S)
                connection.sendall(self._request(method, request))
                header_blocks, message = _receive(connection, first_bytes)
            except (OSError, Broken) as error:
                if is_write:
                    raise Failed(str(error)) from None
                if not isinstance(error, TimeoutError):
                    raise Unusual from None
                from kvstore.client.errors import RequestTimeout

                raise Failed(RequestTimeout("Deadline Exceeded")) from None
        if header_blocks[0] not in OK_HEADERS or header_blocks[-1] not in OK_TRAILERS:
            _check(header_blocks, is_write=is_write)
        if not message:
            raise Failed("the server responded with no message") if is_write else Unusual
        return message[5:]  # after gRPC's flag and length

    def _request(self, method: str, message: bytes) -> bytes:
        host, port = self._address
        header_block = b"\x83\x86" + b"".join(  # ":method: POST" and ":scheme: http" in HPACK's static table
            _header(name, value)
            for name, value in (
                (":path", f"/etcdserverpb.{method}"),
                (":authority", f"{host}:{port}"),
                ("content-type", "application/grpc"),
                ("te", "trailers"),
                ("user-agent", "grpc-python-kvstore/fast"),  # tells a member that a rejected write is retried
                ("grpc-timeout", f"{RESPONSE_TIMEOUT_S * 1000:.0f}m"),
                ("hasleader", "true"),
            )
        )
        # gRPC's prefix says that the message is not compressed, and gives its length.
        grpc_message = struct.pack(">BI", 0, len(message)) + message
        return (
            _frame(SETTINGS, ACK, 0)
            + _frame(HEADERS, END_HEADERS, 1, header_block)
            + _frame(DATA, END_STREAM, 1, grpc_message)
        )


def _receive(connection: socket.socket, received: bytes) -> tuple[list[bytes], bytes]:
    """Returns the header blocks and the data. Raises Unusual, Broken, OSError."""
    header_blocks, message = list[bytes](), list[bytes]()
    while True:
        while len(received) >= FRAME.size:
            high, low, kind, flags, stream = FRAME.unpack_from(received)
            end = FRAME.size + (high << 8 | low)
            if len(received) < end:
                break
            payload, received = received[FRAME.size : end], received[end:]
            if kind == GOAWAY and not int.from_bytes(payload[:4], "big"):
                raise Unusual  # the last stream that the server processed is 0, so it has not processed the request
            if stream != 1:
                continue
            if kind == RST_STREAM:
                if int.from_bytes(payload, "big") == REFUSED_STREAM:
                    raise Unusual
                raise Broken("the server reset the stream")
            if kind in (DATA, HEADERS) and flags & PADDED:
                payload = payload[1 : len(payload) - payload[0]]
            if kind == HEADERS:
                header_blocks.append(payload[5 if flags & PRIORITY else 0 :])  # a priority takes 5 bytes
            elif kind == CONTINUATION:
                header_blocks[-1] += payload
            elif kind == DATA:
                message.append(payload)
            if kind in (DATA, HEADERS) and flags & END_STREAM:
                if not header_blocks:
                    raise Broken("the server responded without headers")
                return header_blocks, b"".join(message)
        data = connection.recv(1 << 16)
        if not data:
            raise Broken("the server closed the connection")
        received += data


def _check(header_blocks: Sequence[bytes], *, is_write: bool) -> None:
    """Raises Unusual or Failed unless the header blocks show that the RPC succeeded."""
    reader = HeadReader()
    first, *_, last = [reader.read(block) for block in (header_blocks[0], *header_blocks)]
    ending = first.refusal or last.ending
    if ending.status is not Status.OK:
        error = from_ending(ending, write=is_write)
        raise Unusual if repeatable(error, write=is_write) else Failed(error)
