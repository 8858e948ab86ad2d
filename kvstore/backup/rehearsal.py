"""Implements `kvstore --dry-run` in etcd's data directory: reports what would happen if etcd stopped now. It only reads
from etcd."""

import os
from dataclasses import dataclass

import google_crc32c

from kvstore.client import Client, ClientError, Tls
from kvstore.client.rpc.methods import HASH_KV
from kvstore.etcd_db import schema
from kvstore.member.server.fatal import DryRunFinished, MemberFailed
from kvstore.member.settings.config import Config
from kvstore.member.snapshot.export_etcd import History
from kvstore.member.state.encoding.records import REVISION
from kvstore.member.state.machine import StateMachine
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.mvccpb_pb2 import KeyValue


@dataclass
class Rehearsal:
    """Compares kvstore's copy with the running etcd, and produces the report of a dry run."""

    config: Config
    folder: str  # the data directory that holds the copy

    async def report(self, machine: StateMachine, behind_s: float) -> DryRunFinished:
        """Returns the report for a running etcd. `behind_s` is how long it took to copy etcd's latest writes. Raises
        MemberFailed if the copy differs from etcd's keys, or cannot be compared with them."""
        try:
            expected_hash = await self._hash_of_etcd(machine.revision)
        except ClientError as error:
            raise MemberFailed(
                f"--dry-run: the copy was not compared with etcd's data: {error.message}. If etcd requires a user, "
                "set ETCDCTL_USER=root:PASSWORD. The takeover itself needs no credentials"
            ) from None
        if expected_hash != _etcd_hash(machine):
            raise MemberFailed(
                f"the copy differs from etcd's data at revision {machine.revision}, so a takeover would copy etcd's "
                f"database again while writes pause. To avoid that, remove {self.folder}, and save a new snapshot. "
                "If etcd is older than 3.5.3, save the snapshot while no client writes"
            )
        return self._report(
            machine,
            f"""the keys are equal to etcd's, by its hash.
This member is {1000 * behind_s:.0f} ms behind etcd. When etcd stops, writes pause for that long, plus a comparison of \
all data, plus one election.""",
        )

    def report_stopped(self, machine: StateMachine) -> DryRunFinished:
        """Returns the report for a stopped etcd, whose database the copy has already been compared with."""
        return self._report(machine, "equal to etcd's database.")

    def _report(self, machine: StateMachine, result: str) -> DryRunFinished:
        return DryRunFinished(
            f"""\
{machine.keyspace.key_count} keys and {len(machine.lessor.leases())} leases at revision {machine.revision}: {result}
etcd's data was not changed. Start kvstore without --dry-run to take over; it will reuse {self.folder}.
Any etcd settings that have no effect in kvstore are listed in the warnings above."""
        )

    async def _hash_of_etcd(self, revision: int) -> int:
        """Returns the running etcd's HashKV at a revision. Raises ClientError."""
        url, files = self.config.advertise_client_urls[0], self.config.client_tls
        tls = Tls("", files.cert_file, files.key_file, insecure_skip_verify=True) if url.is_secure else None
        user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
        password = password or os.environ.get("ETCDCTL_PASSWORD", "")
        async with Client(str(url), tls=tls, user=user, password=password, timeout_s=30.0) as client:
            request = pb.HashKVRequest(revision=revision)
            return (await client.caller.at(client.caller.choice.pinned, HASH_KV, request)).hash


def _etcd_hash(machine: StateMachine) -> int:
    """Returns the hash that etcd's HashKV would return for this state. Versions up to the last compaction are included
    only if they are still the newest version of their key."""
    machine.flush()
    reader, compact_revision = (
        machine.storage.reader,
        machine.compact_revision if machine.keyspace.key_count else 0,
    )
    crc: int = google_crc32c.value(schema.KEY)
    for revision, version in History(reader).items():
        main, sub, _ = schema.decode_revision(revision)
        if main <= compact_revision:
            latest = reader.latest(KeyValue.FromString(version).key)
            if latest is None or latest[: REVISION.size] != REVISION.pack(main, sub):
                continue
        crc = google_crc32c.extend(google_crc32c.extend(crc, revision), version)
    return crc
