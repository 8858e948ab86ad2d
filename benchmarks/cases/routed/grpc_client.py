"""client.py for a gRPC service: the same commands, and a target like xds:///NAME instead of the address.

With the command `served`, a call waits in the channel until there is an instance (wait_for_ready), so it is not
repeated.
"""

from __future__ import annotations

import grpc

from benchmarks.cases.routed.client import SERVED, TIMEOUT_S, parser, serve
from benchmarks.cases.routed.grpc_container import METHOD, SERVICE

UNAVAILABLE = 503


class GrpcClient:
    """One channel."""

    reconnected = 0

    def __init__(self, target: str) -> None:
        self._channel = grpc.insecure_channel(target)
        self._call = self._channel.unary_unary(f"/{SERVICE}/{METHOD}", bytes, bytes)

    def ask(self) -> int:
        return self._ask(wait_for_ready=False)

    def wait(self) -> int:
        return self._ask(wait_for_ready=True)

    def _ask(self, *, wait_for_ready: bool) -> int:
        try:
            self._call(b"", timeout=TIMEOUT_S, wait_for_ready=wait_for_ready)
        except grpc.RpcError:
            return UNAVAILABLE
        return SERVED

    def close(self) -> None:
        self._channel.close()


if __name__ == "__main__":
    given = parser().parse_args()
    serve(lambda: GrpcClient(given.address), given)
