"""Compares the data of all members. The leader does so periodically; a starting member can also compare before it
serves clients.

Each member computes the checksum of the same revisions (kvstore/member/state/mvcc/kv_hash.py). Members that lag
behind, or have a different compaction revision, are left out of that round. A member that differs from a quorum of
voters gets the CORRUPT alarm, and the whole cluster rejects writes until an operator disarms it. If no quorum agrees,
the alarm names member 0, as in etcd."""

import struct
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from kvstore import log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.state_comparison import UNKNOWN_MEMBER, judge, raise_corrupt_alarm
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.kv_hash import KvHash, hash_versions
from kvstore.shared.scheduler import Job

HASH_TIMEOUT_S = 30.0
_REQUEST = struct.Struct(">Q")  # revision
_RESPONSE = struct.Struct(">IQ")  # hash, compaction revision


def compute_hash(machine: StateMachine, revision: int, done: Callable[[KvHash | None], None]) -> None:
    """Calls done(hash), or done(None) if this member does not have the revision yet or has compacted it."""
    keyspace, result = machine.keyspace, None

    def compute() -> Job[None]:
        nonlocal result
        result = yield from hash_versions(keyspace, revision)

    machine.scheduler.start(
        compute(), is_cancelled=lambda: machine.keyspace is not keyspace, on_end=lambda: done(result)
    )


def corrupt_members(hashes: Mapping[int, KvHash], voters: Collection[int]) -> list[int]:
    """Returns the members whose hash differs from that of a quorum of voters, or [UNKNOWN_MEMBER] if voters differ and
    no quorum agrees. Only members with the voters' most common compaction revision are compared."""
    revision_counts = Counter(
        kv_hash.compact_revision for member, kv_hash in hashes.items() if member in voters
    )
    revision = max(revision_counts, key=lambda candidate: (revision_counts[candidate], candidate), default=0)
    verdict = judge(
        {member: kv_hash.value for member, kv_hash in hashes.items() if kv_hash.compact_revision == revision},
        voters,
    )
    return [UNKNOWN_MEMBER] if verdict.needs_operator else verdict.outliers


@dataclass(eq=False, repr=False)
class CorruptionCheck:
    """Makes the leader compare the members' hashes every `interval_s` seconds (0 disables this), and responds to the
    hash requests of peers."""

    driver: Driver
    machine: StateMachine
    peers: PeerTransport
    interval_s: float
    _due: float | None = None
    _is_running: bool = False

    def tick(self, now: float) -> None:
        if not self.interval_s or not self.driver.is_leader:
            self._due = None
        elif self._due is None:
            self._due = now + self.interval_s
        elif now >= self._due and not self._is_running:
            self._due = now + self.interval_s
            self._is_running = True
            collect_hashes(self.machine, self.peers, self.driver.member_id, self._raise_alarms)

    def serve(self, payload: bytes, reply: Callable[[bytes | None], None]) -> None:
        """Handles a PeerMessage.HASH_KV request."""
        if len(payload) != _REQUEST.size:
            reply(None)
            return

        def done(result: KvHash | None) -> None:
            reply(b"" if result is None else _RESPONSE.pack(result.value, result.compact_revision))

        compute_hash(self.machine, _REQUEST.unpack(payload)[0], done)

    def _raise_alarms(self, hashes: dict[int, KvHash]) -> None:
        self._is_running = False
        for member in corrupt_members(hashes, self.driver.node.conf.voters):
            checksums = {f"{member_id:x}": f"{result.value:08x}" for member_id, result in hashes.items()}
            log.error("found corruption", members=checksums, corrupt=f"{member:x}")
            if self.driver.is_leader:
                raise_corrupt_alarm(self.driver, member)


def collect_hashes(
    machine: StateMachine,
    peers: PeerTransport,
    own_id: int,
    done: Callable[[dict[int, KvHash]], None],
) -> None:
    """Requests the hash at this member's current revision from this member and its peers. Calls `done` with the hashes
    by member ID when every peer has responded or failed. The result is empty if the local hash cannot be computed."""
    revision = machine.revision
    hashes: dict[int, KvHash] = {}
    pending_peers = set(peers.peer_ids)

    def on_local_hash(result: KvHash | None) -> None:
        if result is None:
            done({})
            return
        hashes[own_id] = result
        if not pending_peers:
            done(hashes)
        for peer in sorted(pending_peers):
            request_hash(peer)

    def request_hash(peer: int) -> None:
        def on_response(payload: bytes | None, error: Exception | None) -> None:
            pending_peers.discard(peer)
            if payload and len(payload) == _RESPONSE.size:
                value, compact_revision = _RESPONSE.unpack(payload)
                hashes[peer] = KvHash(value, compact_revision, revision)
            if not pending_peers:
                done(hashes)

        peers.request(peer, PeerMessage.HASH_KV, _REQUEST.pack(revision), HASH_TIMEOUT_S, on_response)

    compute_hash(machine, revision, on_local_hash)
