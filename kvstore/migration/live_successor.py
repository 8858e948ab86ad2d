"""Verifies before a cutover that the members of the source would forward their clients to the target.

Cluster IDs prove nothing, because clusters that were started with the same flags share one. This module
therefore grants a lease with a random ID on the target. Then, for each member, it looks that lease up at
every address in the member's `successor` file, which names the cluster that replaces the source. The member
relays the connection (member/server/successor.py), so the lookup takes the route that clients will take.
"""

import asyncio
import contextlib
import logging
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial

from google.protobuf.wrappers_pb2 import BytesValue

from kvstore.client import Client
from kvstore.client.endpoints import Endpoint, parse_endpoints
from kvstore.client.errors import ClientError, InvalidAuthToken, Unreachable
from kvstore.client.rpc.methods import LEASE_TIME_TO_LIVE, STATUS, Method
from kvstore.client.transport.stream import Stream
from kvstore.migration.migration_stores import RETRY_PAUSE_S, MigrationFailed, MigrationStore, gathered
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Status

WAIT_S = 30.0
"""The time in seconds to wait for a successor that is still starting, or for a file that is still being written."""

log = logging.getLogger(__name__)
SUCCESSOR = Method("/kvstore.Cluster/Successor", BytesValue, BytesValue)
Relay = Stream[BytesValue, BytesValue]


async def verify_successor(source: MigrationStore, target: MigrationStore) -> bool:
    """Returns True if the source's members forward to the target, and False if none of them has the file `successor`.
    Logs a warning for each member or address that could not be checked. Raises MigrationFailed and ClientError."""
    clock = asyncio.get_running_loop().time
    deadline, reported = clock() + WAIT_S, set[str]()
    while True:
        async with target.probe_lease() as lease_id:
            check = _Check(source.client, target.client, lease_id)
            await check.run()
        if not check.verified_count and not check.blocking_problems:
            if check.without_file:
                return False
            raise Unreachable("no member of the source responds")
        blocking_problems = [*check.blocking_problems, *check.without_file]
        if not blocking_problems:
            for text in check.warnings:
                log.warning("not verified: %s", text)
            return True
        if clock() >= deadline:
            raise _cutover_error("; ".join(blocking_problems))
        for text in sorted(set(blocking_problems) - reported):
            log.warning("waiting for the successor: %s", text)
        reported.update(blocking_problems)
        await asyncio.sleep(RETRY_PAUSE_S)


def _cutover_error(reason: str) -> MigrationFailed:
    return MigrationFailed(
        f"cannot cut over: {reason}. The file `successor` in the data directory of each member must have a client "
        "address of the target. Correct that, and run the same command again"
    )


@dataclass
class _Check:
    """One check of all members. The lists hold messages for the user."""

    source: Client
    target: Client
    lease_id: int
    verified_count: int = 0  # the number of verified members
    blocking_problems: list[str] = field(default_factory=list)  # these may be temporary
    without_file: list[str] = field(default_factory=list)  # about members without the file `successor`
    warnings: list[str] = field(default_factory=list)  # about members and addresses that were not checked

    async def run(self) -> None:
        # The probes present a token, so that no password goes to an unverified address. The token is renewed
        # first, because an etcd token expires separately on each member where it is not used.
        caller = self.target.caller
        await caller.renewed(
            caller.choice.pinned, InvalidAuthToken(), caller.token, caller.settings.timeout_s
        )
        endpoints = self.source.caller.choice.endpoints
        endpoint_by_id = dict(
            zip(await gathered([self._member_id(endpoint) for endpoint in endpoints]), endpoints)
        )

        async def check(member_id: int, name: str, urls: list[str]) -> None:
            endpoint = endpoint_by_id.get(member_id)
            for url in urls:
                if (
                    endpoint is None
                    and await self._member_id(candidate := parse_endpoints(url)[0]) == member_id
                ):
                    endpoint = candidate
            try:
                if endpoint is not None:
                    await self._check_member(name, endpoint)
                    return
            except ClientError as error:
                if not error.elsewhere:
                    raise _cutover_error(f"member {name}: {error.message}") from None
                self.blocking_problems.append(f"member {name}: {error.message}")
                return
            self.warnings.append(f"member {name} does not respond, so check its file `successor` yourself")

        members = await self.source.members()
        await gathered(
            [check(member.id, member.name or f"{member.id:x}", [*member.client_urls]) for member in members]
        )

    async def _member_id(self, endpoint: Endpoint) -> int:
        """Returns the ID of the member at the endpoint, or 0 if it does not respond."""
        try:
            return (await self.source.caller.at(endpoint, STATUS, pb.StatusRequest())).header.member_id
        except ClientError:
            return 0

    async def _check_member(self, name: str, member: Endpoint) -> None:
        """A member passes if one of its addresses leads to the target, and none leads elsewhere. An address that
        refuses connections does no harm, because the member then tries the next one."""
        try:
            async with self._open(member, "") as (_, address_list):
                addresses = parse_endpoints(address_list.decode())
        except ClientError as error:
            if error.code is not Status.NOT_FOUND:
                raise
            self.without_file.append(f"member {name}: {error.message}")
            return
        skip_reasons = [await self._check_address(name, member, address) for address in addresses]
        (self.blocking_problems if all(skip_reasons) else self.warnings).extend(filter(None, skip_reasons))
        self.verified_count += not all(skip_reasons)

    async def _check_address(self, name: str, member: Endpoint, address: Endpoint) -> str:
        """Returns "" if the address leads to the target, or else why it was skipped. Raises MigrationFailed if it leads
        to another cluster, and ClientError if the server that accepts the connection does not respond."""
        caller, what = self.target.caller, f"the successor of member {name}, {address.name},"
        tls = caller.settings.tls or self.source.caller.settings.tls
        is_secure = caller.is_secure(caller.choice.pinned) if address.secure is None else address.secure
        if is_secure and tls is None and not caller.is_secure(caller.choice.pinned):
            return f"{what} uses TLS: give --cacert to verify it"
        open_relay = partial(self._open, member, address.name)
        async with contextlib.AsyncExitStack() as stack:
            try:
                relay, _ = await stack.enter_async_context(open_relay())
            except ClientError as error:
                if error.code is not Status.ABORTED:
                    raise
                return f"{what} does not accept connections"
            path = await stack.enter_async_context(_local_socket(relay, open_relay))
            # Clients keep their endpoints, so the successor's certificate must be valid for the member's host name.
            host = "" if member.target.startswith("unix:") else member.target.rpartition(":")[0].strip("[]")
            relayed = Endpoint(address.name, f"unix:{path}", is_secure, member.domain or host)
            probe = Client(f"unix://{path}", tls=tls, token=caller.token, timeout_s=caller.settings.timeout_s)
            stack.push_async_callback(probe.close)
            try:
                request = pb.LeaseTimeToLiveRequest(ID=self.lease_id)
                if (await probe.caller.at(relayed, LEASE_TIME_TO_LIVE, request)).TTL > 0:
                    return ""
            except ClientError as error:
                if error.elsewhere and not (isinstance(error, Unreachable) and error.by_tls):
                    raise Unreachable(f"{address.name} does not respond: {error.message}") from None
                raise _cutover_error(f"{what} does not respond like the target: {error.message}") from None
        raise _cutover_error(f"{what} is not the target cluster")

    @contextlib.asynccontextmanager
    async def _open(self, member: Endpoint, address: str) -> AsyncIterator[tuple[Relay, bytes]]:
        """Opens the RPC Successor, and yields it with its first response."""
        caller = self.source.caller
        await caller.connect(member, caller.settings.dial_timeout_s)
        stream = caller.open_stream(member, SUCCESSOR)
        try:
            stream.put(BytesValue(value=address.encode()))
            # The member itself waits up to 5 s for a connection.
            yield stream, (await stream.read(caller.settings.timeout_s + 5)).value
        finally:
            stream.cancel()


@contextlib.asynccontextmanager
async def _local_socket(
    first_relay: Relay, open_relay: Callable[[], contextlib.AbstractAsyncContextManager[tuple[Relay, bytes]]]
) -> AsyncIterator[str]:
    """Yields the path of a private Unix socket whose connections are tunneled, each through its own relay. The client
    needs a second connection to diagnose a TLS mismatch."""

    async def send(reader: asyncio.StreamReader, relay: Relay) -> None:
        while data := await reader.read(1 << 16):
            await relay.write(BytesValue(value=data))

    async def receive(writer: asyncio.StreamWriter, relay: Relay) -> None:
        with contextlib.closing(writer):
            while (response := await relay.next(None)) is not None:
                writer.write(response.value)

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_first: bool) -> None:
        with contextlib.suppress(ClientError, OSError), contextlib.closing(writer):
            async with contextlib.nullcontext((first_relay, b"")) if is_first else open_relay() as (relay, _):
                await gathered([send(reader, relay), receive(writer, relay)])

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tunnels.append(asyncio.create_task(tunnel(reader, writer, is_first=not tunnels)))

    tunnels: list[asyncio.Task[None]] = []
    with tempfile.TemporaryDirectory(prefix="kvctl-") as directory:
        path = f"{directory}/successor"
        server = await asyncio.start_unix_server(accept, path)
        try:
            yield path
        finally:
            server.close()
            for task in tunnels:
                task.cancel()
            await asyncio.gather(*tunnels, return_exceptions=True)
