"""The file `successor` in a member's data directory, and the RPC with which `kvctl migrate` verifies it.

The file contains the address to which the member forwards its clients after a cutover to another cluster (cutover.py),
such as 10.0.0.1:12379, or several addresses separated by commas. A file is used so that only a user with access to the
host can decide where clients are sent.

An address may be meaningful on this host only, and the member has no credentials for the cluster at that address. The
member therefore does not verify the address itself. Instead, kvctl verifies it through a connection that the member
relays, in the same way as the member will later relay client connections."""

import asyncio
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import BytesValue

from kvstore.rpc import Status, StreamCall
lazy from kvstore.client.endpoints import parse_endpoints
lazy from kvstore.client.transport.tcp_gateway import Gateway

if TYPE_CHECKING:
    from kvstore.client.endpoints import Endpoint

RELAYED_BYTES_MAX = 1 << 20
"""The most bytes that one RPC relays in both directions together. A TLS handshake and a request need a few
kilobytes."""


class SuccessorFile:
    """The file `successor`. It is read at each use, so that an operator can correct it at any time."""

    def __init__(self, data_dir: str) -> None:
        self.path = os.path.join(os.path.abspath(data_dir), "successor")

    def is_present(self) -> bool:
        return os.path.exists(self.path)

    def endpoints(self) -> list[Endpoint]:
        """Returns the addresses in the file. Raises OSError and ValueError."""
        with open(self.path) as file:
            parsed = parse_endpoints(file.read())
        for endpoint in parsed:
            if endpoint.target.startswith("unix:"):
                raise ValueError(f"endpoint {endpoint.name!r} is a Unix socket: expected a host and a port")
        return parsed


def gateway_to(endpoints: Sequence[Endpoint]) -> Gateway:
    targets = [endpoint.target.rpartition(":") for endpoint in endpoints]
    return Gateway([(host.strip("[]"), int(port)) for host, _, port in targets], retry_delay_s=0.0)


class SuccessorStream:
    """The handler of /kvstore.Cluster/Successor, whose messages are BytesValue in both directions.

    If the first request is empty, the only response lists the addresses in the `successor` file. Otherwise the first
    request is one of those addresses: the member connects to that address, sends an empty response, and then relays
    bytes both ways. The RPC fails with NOT_FOUND if the file does not exist, and with ABORTED if the connection
    fails."""

    def __init__(self, file: SuccessorFile, call: StreamCall) -> None:
        self._file = file
        self._call = call
        self._relay_task: asyncio.Task[None] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._relayed_bytes = 0
        self._has_ended = False

    def message(self, data: bytes) -> None:
        if self._has_ended:
            return
        try:
            value = BytesValue.FromString(data).value
            if self._relay_task is None:
                self._begin(value.decode())
            elif self._writer is None:
                self._finish(Status.INVALID_ARGUMENT, "kvstore: the successor is not connected yet")
            elif self._may_relay(value):
                self._writer.write(value)
        except DecodeError as error:
            self._finish(Status.INVALID_ARGUMENT, f"kvstore: invalid request: {error}")
        except FileNotFoundError:
            self._finish(Status.NOT_FOUND, f"{self._file.path} does not exist")
        except (OSError, ValueError) as error:
            self._finish(Status.FAILED_PRECONDITION, f"{self._file.path}: {error}")

    def _begin(self, address: str) -> None:
        endpoints_by_name = {endpoint.name: endpoint for endpoint in self._file.endpoints()}
        if not address:
            self._send(",".join(endpoints_by_name).encode())
            self._finish()
        elif address in endpoints_by_name:
            self._relay_task = asyncio.get_running_loop().create_task(self._relay(endpoints_by_name[address]))
        else:
            raise ValueError(f"{address!r} is not listed")

    async def _relay(self, endpoint: Endpoint) -> None:
        connection = await gateway_to([endpoint]).connect()
        if connection is None:
            self._finish(Status.ABORTED, f"{endpoint.name} does not accept connections")
            return
        reader, self._writer = connection
        try:
            self._send(b"")
            while (data := await reader.read(1 << 16)) and self._may_relay(data):
                self._send(data)
            self._finish()
        except OSError as error:
            self._finish(Status.ABORTED, f"{endpoint.name}: {error}")
        finally:
            self._writer.close()

    def _may_relay(self, data: bytes) -> bool:
        self._relayed_bytes += len(data)
        if self._relayed_bytes > RELAYED_BYTES_MAX:
            self._finish(Status.RESOURCE_EXHAUSTED, f"kvstore: more than {RELAYED_BYTES_MAX} bytes to relay")
        return not self._has_ended

    def _send(self, data: bytes) -> None:
        self._call.send(BytesValue(value=data).SerializeToString())

    def _finish(self, status: Status = Status.OK, text: str = "") -> None:
        if not self._has_ended:
            self._call.finish(status, text)
            self.cancelled()

    def half_closed(self) -> None:
        self._finish()

    def cancelled(self) -> None:
        self._has_ended = True
        if self._relay_task is not None:
            self._relay_task.cancel()

    def drained(self) -> None:
        """Nothing waits for buffer space, because RELAYED_BYTES_MAX bounds the buffer."""
