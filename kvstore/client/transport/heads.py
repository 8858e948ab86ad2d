"""Encodes the header blocks of RPCs to one endpoint. HPACK's dynamic table is not used, so blocks can be reused."""

import functools
import math

from kvstore.client.endpoints import Endpoint
from kvstore.client.rpc._secrets import handles_password
from kvstore.transport.wire.frames import literal
from kvstore.version import VERSION

Metadata = tuple[tuple[str, str], ...]
LEADER_METADATA: Metadata = (("hasleader", "true"),)
_BLOCKS_MAX = 256
# References to HPACK's static table (RFC 7541, appendix A).
_METHOD_POST, _SCHEME_HTTP, _SCHEME_HTTPS = b"\x83", b"\x86", b"\x87"


class Heads:
    """Builds and caches the header blocks of one endpoint."""

    def __init__(self, endpoint: Endpoint, *, secure: bool) -> None:
        authority = "localhost" if endpoint.target.startswith("unix:") else endpoint.target
        self._method_and_scheme = _METHOD_POST + (_SCHEME_HTTPS if secure else _SCHEME_HTTP)
        self._common = (
            literal(":authority", authority)
            + literal("content-type", "application/grpc")
            + literal("te", "trailers")
            + literal("grpc-accept-encoding", "identity,gzip")
            + literal("user-agent", f"grpc-python-kvstore/{VERSION}")
        )
        self._blocks: dict[tuple[str, Metadata], bytes] = {}

    def block(self, path: str, metadata: Metadata, left_s: float | None = None) -> bytes:
        """Returns the header block of an RPC. `left_s` is the time until its deadline, in seconds."""
        block = self._blocks.get((path, metadata))
        if block is None:
            if len(self._blocks) >= _BLOCKS_MAX:
                self._blocks.clear()  # Most of the blocks contain expired tokens.
            block = self._blocks[path, metadata] = (
                self._method_and_scheme + literal(":path", path) + self._common + _encoded(metadata)
            )
        return block if left_s is None else block + _timeout(_rounded(left_s))


@handles_password  # A token may not be encodable.
def _encoded(metadata: Metadata) -> bytes:
    return b"".join(literal(name, value) for name, value in metadata)


def _rounded(timeout_s: float) -> int:
    """Returns the timeout for the server in milliseconds, rounded up. Coarse rounding lets a server that caches header
    blocks reuse them. The client enforces the exact deadline."""
    if timeout_s > 1:
        # A multiple of 100 ms. The 1e-6 absorbs floating-point error.
        return math.ceil(timeout_s * 10 - 1e-6) * 100
    return math.ceil(timeout_s * 1000)


@functools.lru_cache(maxsize=256)
def _timeout(milliseconds: int) -> bytes:
    """Returns the grpc-timeout header, whose value has at most eight digits and a unit."""
    value = f"{milliseconds}m" if milliseconds < 100_000_000 else f"{min(milliseconds // 1000, 99_999_999)}S"
    return literal("grpc-timeout", value)
