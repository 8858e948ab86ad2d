"""Runs the child processes and peer connections with which replication/repair.py replaces a corrupt database."""

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from kvstore import log
from kvstore.member.child_process import ChildFailed, ChildFoundCorruption, run_child
from kvstore.member.peers import protocol
from kvstore.member.peers.connection import Dialer, dial, probe
from kvstore.member.peers.snapshot_transfer import SnapshotTransfers
from kvstore.member.replication.database_check import check_copy
from kvstore.member.replication.recovery import read_metadata
from kvstore.member.server.fatal import REMOVED_TEXT, MemberFailed
from kvstore.member.server.startup.bootstrap import ask_cluster
from kvstore.member.settings.config import Config, ConfigError
from kvstore.member.settings.data_dir import DataDir
from kvstore.member.state.encoding.records import MEMBERS, TABLES
from kvstore.member.state.machine import MAP_BYTES, StateMachine
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import open_environment
from kvstore.member.wal.disk import Disk
from kvstore.pb.etcdserverpb_pb2 import Member, MemberListResponse
from kvstore.pb.internal_pb2 import MemberRecord, PeerHello, PeerWelcome
from kvstore.shared.system.durable import write_file
from raft.messages import InstallSnapshot

if TYPE_CHECKING:
    from kvstore.transport.tls.dialing import Dialing

COPY_TIMEOUT_S: Final = 600.0
"""The seconds that the other member may spend on copying its database before it starts to send the copy."""


class RepairHost:
    """Implements repair.Host with real files, processes and sockets. That protocol documents the methods."""

    def __init__(
        self,
        config: Config,
        directory: DataDir,
        disk: Disk,
        security: Dialing | None,
        *,
        open_machine: Callable[[], StateMachine],
        begin_repair: Callable[[], None],
    ) -> None:
        self._config = config
        self._directory = directory
        self._disk = disk
        self._security = security
        self._open_machine = open_machine
        self._begin_repair = begin_repair
        self._members: Sequence[Member] = ()
        self._received_path = ""

    def open_machine(self) -> StateMachine:
        return self._open_machine()

    def begin_repair(self) -> None:
        self._metadata = read_metadata(self._directory.wal, self._disk)
        self._transfers = SnapshotTransfers(
            self_id=self._metadata.member_id,
            directory=self._directory.snap,
            disk=self._disk,
            on_snapshot=self._on_snapshot,
            progress_timeout_s=COPY_TIMEOUT_S,
        )
        self._begin_repair()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def check(self, path: str) -> str:
        return await check_copy(path)

    async def salvage(self, *, may_lose: bool) -> str:
        database = os.path.join(self._directory.db, DATABASE)
        target = database + ".mended"

        def clean_up() -> None:
            for path in (target, target + "-lock"):
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)

        clean_up()  # A member that was killed during a repair may have left these files.
        if not os.path.exists(database):
            return ""
        try:
            await run_child("kvstore.member.state.storage.salvage", database, target, "1" if may_lose else "")
        except ChildFailed as error:
            clean_up()
            if not isinstance(error, ChildFoundCorruption):
                raise OSError(f"cannot write a repaired copy of {database}: {error}") from None
            log.info("the database cannot be rebuilt from its redundant data", reason=str(error))
            return ""
        return target

    async def other_members(self) -> Sequence[Member]:
        if self._config.force_new_cluster:
            return ()  # The operator has declared the other members lost.
        # The membership may have changed, so prefer the current member list of any peer that responds.
        for url in [url for member in self._members for url in member.peerURLs]:
            welcome = await probe(url, PeerHello(channel="members"), self._security)
            if welcome is not None and welcome.cluster_id == self._metadata.cluster_id and welcome.members:
                self._members = welcome.members
                break
        self._members = [
            member
            for member in self._members or await self._known_members()
            if member.ID != self._metadata.member_id
        ]
        return self._members

    async def _known_members(self) -> Sequence[Member]:
        """Returns the members recorded in the data directory. If there are none, requests the list from the members in
        --initial-cluster."""
        with contextlib.suppress(OSError, DecodeError), open(self._directory.members_file, "rb") as file:  # noqa: ASYNC230
            if members := MemberListResponse.FromString(file.read()).members:
                return members
        # Earlier versions did not write that file.
        with contextlib.suppress(ChildFailed, DecodeError):
            if members := MemberListResponse.FromString(
                await run_child(__name__, self._directory.db)
            ).members:
                return members
        try:
            return (await ask_cluster(self._config, self._security))[0].members
        except MemberFailed, ConfigError:
            return ()

    def _hello(self, member: Member, channel: str) -> PeerHello:
        metadata = self._metadata
        return PeerHello(
            protocol=protocol.PROTOCOL,
            cluster_id=metadata.cluster_id,
            from_id=metadata.member_id,
            to_id=member.ID,
            data_id=metadata.data_id,
            channel=channel,
        )

    async def report_bad_copy(self, member: Member) -> None:
        for url in member.peerURLs:
            if await probe(url, self._hello(member, protocol.BAD_COPY_CHANNEL), self._security) is not None:
                return

    async def fetch(self, member: Member) -> str:
        self._received_path = ""
        for url in member.peerURLs:
            log.info("asking a member for a copy of the database", peer=f"{member.ID:x}", url=url)
            try:
                connection = await dial(url, self._hello(member, protocol.COPY), self._security)
            except (OSError, TimeoutError, protocol.PeerProtocolError, ValueError) as error:
                log.info("the member is down, or its version sends no copies", url=url, error=str(error))
                continue
            await self._receive(connection, url)
            if self._received_path:
                break
        return self._received_path

    def _on_snapshot(self, from_id: int, message: InstallSnapshot, path: str) -> None:
        log.info("received a snapshot", peer=f"{from_id:x}", index=message.meta.index)
        self._received_path = path

    async def _receive(self, connection: Dialer, url: str) -> None:
        """Returns when the copy has arrived or the connection is lost."""
        welcome, transfers = connection.welcome.result(), self._transfers
        if welcome.code == "removed":
            raise MemberFailed(REMOVED_TEXT)
        if protocol.refused(welcome) or connection.hello is None or connection.transport is None:
            log.warn("the member refuses to send a copy", url=url, reason=welcome.refusal)
            connection.abort()
            return
        connection.transport.write(protocol.encode_welcome(PeerWelcome()))
        connection.open(transfers.channel(connection.hello, connection.transport))
        await connection.lost
        if transfers.tasks:
            await asyncio.wait(transfers.tasks)


def save_members(path: str, members: Sequence[Member]) -> None:
    """Records the members outside the database, so that a member that loses its database can still find them."""
    try:
        write_file(path, MemberListResponse(members=members).SerializeToString())
    except OSError as error:
        log.warn("cannot save the list of members", error=str(error))


def main() -> None:
    """Writes the members in the database directory argv[1] to stdout, as a MemberListResponse."""
    env = open_environment(
        os.path.join(sys.argv[1], DATABASE), map_bytes=MAP_BYTES, sync=False, read_only=True
    )
    with env.begin() as txn:
        records = txn.cursor(env.open_db(TABLES[MEMBERS], txn=txn, create=False)).iternext(keys=False)
        members = [MemberRecord.FromString(record).member for record in records]
    sys.stdout.buffer.write(MemberListResponse(members=members).SerializeToString())
