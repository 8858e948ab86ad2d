"""Sends snapshots to followers that lag too far behind, and installs received ones.

A snapshot is created while writes continue, and is sent over a dedicated connection."""

import asyncio
import itertools
import os
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvstore import log
from kvstore.member.peers.connection import Connection
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.snapshot_transfer import Connect, SnapshotTransfers
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.database_check import check_copy
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.recovery import decode_conf
from kvstore.member.state.lessor import load_leases
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.process import CORRUPTION_ERRORS
from kvstore.member.state.storage.snapshot import discard, read_conf, read_feature_version
from kvstore.pb.internal_pb2 import PeerHello
from raft import InstallSnapshot, SnapshotMeta
from raft.membership import EMPTY_CONF

LEADER_POLL_S: Final = 0.05


class SnapshotExchange:
    """Creates and sends snapshots for other members, and checks and installs the snapshots that this member
    receives."""

    def __init__(
        self,
        machine: StateMachine,
        transfers: SnapshotTransfers,
        peers: PeerTransport,
        directory: str,
        on_failure: Callable[[Exception], None],
    ) -> None:
        """`directory` holds the files during a transfer, and is emptied at each start. `on_failure` is called if a
        snapshot cannot be installed, or if the member's own database is corrupt. The member must then stop."""
        self._machine = machine
        self._transfers = transfers
        self._peers = peers
        self._directory = directory
        self._file_numbers = itertools.count(1)
        self._on_failure = on_failure
        self.replacing = asyncio.Lock()
        """Held while the database file is being replaced, by a snapshot or by a defragmented copy."""
        self._on_installed: Callable[[], None] | None = None
        self._tasks: set[asyncio.Task[object]] = set()
        self._send_tasks: set[asyncio.Task[object]] = set()

    def send(self, message: InstallSnapshot, done: Callable[[bool], None]) -> None:
        """Makes and sends a snapshot in the background, then tells `done` whether it arrived."""
        self._send_tasks.add(self._start(self._send(message, done)))

    def copy(self, driver: Driver, to: int, connection: asyncio.Future[Connection]) -> None:
        """Sends a snapshot over `connection` to the member `to`, which has lost its state."""
        log.warn("a member requested a copy of the state because its own is corrupt", peer=f"{to:x}")
        message = InstallSnapshot(driver.member_id, to, driver.term, SnapshotMeta(0, 0, EMPTY_CONF))

        async def connect(hello: PeerHello) -> Connection:
            return await connection

        async def deliver() -> None:
            if not await self._deliver(message, connect):
                (await connection).abort()  # so that the peer asks another member

        self._send_tasks.add(self._start(deliver()))

    def _start(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._send_tasks.discard)
        return task

    async def _send(self, message: InstallSnapshot, done: Callable[[bool], None]) -> None:
        done(await self._deliver(message, self._peers.connect))

    async def _deliver(self, message: InstallSnapshot, connect: Connect) -> bool:
        """Sends a snapshot of the current state, whose metadata replaces the metadata in `message`. Returns whether the
        snapshot arrived."""
        loop, to = asyncio.get_running_loop(), message.to
        path = os.path.join(self._directory, f"out-{next(self._file_numbers)}.db")
        sent = False
        try:
            meta, feature_version = await loop.run_in_executor(None, self._write_snapshot, to, path)
            hello = self._peers.hello(to, "snapshot")
            hello.level = feature_version
            actual_message = InstallSnapshot(message.sender, to, message.term, meta)
            await self._transfers.send(connect, hello, actual_message, path)
            sent = True
            log.info("sent a snapshot", peer=f"{to:x}", index=meta.index)
        except Exception as error:  # the leader tries again later
            if isinstance(error, CORRUPTION_ERRORS):
                self._on_failure(error)
            log.warn("sending a snapshot failed", peer=f"{to:x}", error=repr(error))
        finally:
            loop.run_in_executor(None, discard, path)
        return sent

    def _write_snapshot(self, to: int, path: str) -> tuple[SnapshotMeta, int]:
        """Writes a snapshot to `path`, in a thread. Returns its metadata and the feature version that it requires."""
        index, term, revision = self._machine.database.snapshot_to(path)
        size = os.path.getsize(path)
        log.info("sending a snapshot", peer=f"{to:x}", index=index, revision=revision, bytes=size)
        conf = decode_conf(read_conf(path))
        return SnapshotMeta(index, term, conf), read_feature_version(path)

    def received(self, driver: Driver, message: InstallSnapshot, path: str) -> None:
        """Checks a fully received snapshot, and installs it in the background if Raft needs it."""
        log.info("received a snapshot", peer=f"{message.sender:x}", index=message.meta.index)
        driver.snapshots_in_check += 1
        self._start(self._receive(driver, message, path))

    async def _rename_and_check(self, message: InstallSnapshot, received_path: str) -> str:
        """Returns the new path of a received snapshot, or "" after deleting one that cannot be used."""
        loop, peer = asyncio.get_running_loop(), f"{message.sender:x}"
        # Give the file a unique name, because another snapshot with the same index would be received at the same path.
        path = os.path.join(self._directory, f"in-{next(self._file_numbers)}.db")
        try:
            await loop.run_in_executor(None, os.rename, received_path, path)
            reason = await check_copy(path)
            if not reason:
                return path
            log.warn("the received snapshot is corrupt", peer=peer, error=reason)
            self._peers.notify(message.sender, PeerMessage.BAD_COPY, b"")
        except OSError as error:  # The leader sends another snapshot.
            log.warn("cannot check the received snapshot", peer=peer, error=str(error))
        await loop.run_in_executor(None, discard, path)
        return ""

    async def _receive(self, driver: Driver, message: InstallSnapshot, path: str) -> None:
        loop, machine = asyncio.get_running_loop(), self._machine
        try:
            path = await self._rename_and_check(message, path)
        finally:
            driver.snapshots_in_check -= 1
        if not path:
            return
        try:
            async with self.replacing:
                self._on_installed = None
                # received_snapshot() calls install() if Raft needs the snapshot. received_snapshot() returns False
                # while there is no leader. Polling is adequate, because an election takes about a second.
                while not driver.received_snapshot(message.meta):  # noqa: ASYNC110
                    await asyncio.sleep(LEADER_POLL_S)
                if self._on_installed is None:  # Raft does not need the snapshot
                    await loop.run_in_executor(None, discard, path)
                    return
                snapshot = await loop.run_in_executor(None, machine.database.open_snapshot, path)
                leases, scheduler = None, machine.scheduler
                if machine.lessor.memory_bytes <= machine.deletion_room():
                    leases = await scheduler.run(load_leases(snapshot.backend.reader, scheduler))
                else:  # Two sets of leases do not fit, so switch_to() loads the new ones, and blocks meanwhile.
                    machine.lessor.clear()
                former_leases, close_former = machine.lessor, machine.switch_to(snapshot, leases)
                log.info("installed a snapshot", index=message.meta.index)
                self._on_installed()
            await loop.run_in_executor(None, close_former)
            former_leases.discard()
        except Exception as error:
            self._on_failure(error)

    def install(self, meta: SnapshotMeta, done: Callable[[], None]) -> None:
        """Called by the driver if Raft needs the snapshot that it was just given. done() is called once the snapshot
        has durably replaced the state."""
        self._on_installed = done

    async def close(self) -> None:
        """Cancels outgoing transfers, and waits for an installation in progress to finish."""
        for task in list(self._send_tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
