"""Exports a store to etcd's file format and restores it, without starting processes."""

import hashlib
import shutil
import tempfile
from pathlib import Path

from kvstore.backup.restore import Choices, configuration, restore
from kvstore.etcd_db import schema
from kvstore.etcd_db.status import verify_digest
from kvstore.etcd_db.writer import write_database
from kvstore.member.snapshot.export_process import run, save
from kvstore.member.snapshot.spool import NUMBER
from kvstore.member.state.storage.backend import DATABASE
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse
from kvstore.pb.mvccpb_pb2 import KeyValue
from tests.unit.state.harness import MAP_BYTES, open_machine

UNCHANGED = Choices(bump_revisions=0, mark_compacted=False, skip_hash_check=True)
"""The restore options that preserve the snapshot's revisions and history."""


def version(main, key, **fields):
    """Returns the (key, value) entry of etcd's key bucket for a key that was created at revision `main`."""
    kv = KeyValue(key=key, create_revision=main, mod_revision=main, version=1, value=b"v")
    for name, value in fields.items():
        setattr(kv, name, value)
    return schema.encode_revision(main, 0), kv.SerializeToString()


def etcd_file(path, *versions, leases=(), meta=(), auth=(), roles=(), users=()):
    """Writes a snapshot in etcd's format with these bucket entries and a digest. Returns its path."""
    with path.open("wb") as file:
        write_database(
            file,
            [
                (schema.AUTH, auth),
                (schema.AUTH_ROLES, roles),
                (schema.AUTH_USERS, users),
                (schema.KEY, versions),
                (schema.LEASE, leases),
                (schema.META, meta),
            ],
        )
    data = path.read_bytes()
    path.write_bytes(data + hashlib.sha256(data).digest())
    return path


def readable(machine):
    """Returns the contents of the store at every revision that is not compacted."""
    responses = []
    for revision in range(max(machine.compact_revision, 1), machine.revision + 1):
        request = RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
        responses.append(RangeResponse.FromString(machine.reads.range(request)[1]))
    return responses


def export(replica, path):
    """Writes the file that a member's export process would write."""
    with tempfile.TemporaryDirectory() as folder:
        save(_copy(replica, folder), str(path))
    assert verify_digest(str(path)) is not None
    return path


def database_hash(replica):
    outputs = []
    with tempfile.TemporaryDirectory() as folder:
        run(["hash", _copy(replica, folder), str(MAP_BYTES)], -1, outputs.append)
    return int(NUMBER.unpack(outputs[0])[0])


def _copy(replica, folder):
    """Copies the database, because LMDB does not allow one process to open a file twice."""
    replica.machine.flush()
    return str(shutil.copy(Path(replica.directory) / DATABASE, folder))


def settings_for(target, **flags):
    """Returns the settings of a member that is restored into this directory."""
    defaults = {"name": "default", "initial_cluster": "", "token": "t", "peer_urls": "http://127.0.0.1:2380"}
    return configuration(data_dir=str(target), **{**defaults, **flags})


def restore_file(source, target, choices=UNCHANGED):
    """Restores a snapshot file, or a moment in an archive. Returns the restore's result and the opened state
    machine."""
    result = restore(str(source) if isinstance(source, Path) else source, settings_for(target), choices)
    return result, open_machine(str(target / "member" / "db"))
