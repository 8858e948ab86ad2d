"""Saves one snapshot, unless the store is unchanged, and deletes the obsolete ones.

Usage: python -m kvstore.up.snapshots HOST_DIRECTORY SNAPSHOT_DIRECTORY [NAME VERSION]

The output is the NAME of the current snapshot, and the VERSION of the store that it has. After a failure, the output is
the reason, and the exit status is 1.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import time
from pathlib import Path

from kvstore.certs.names import CertsError
from kvstore.client import Client, ClientError, snapshot
from kvstore.client.rpc.methods import STATUS
from kvstore.member.archive.volumes import create_root, require_volume
from kvstore.pb.etcdserverpb_pb2 import StatusRequest
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.kinds import ROOT_USER, identify
from kvstore.up.snapshots.directory import saved_in
from kvstore.up.snapshots.retention import Disk, name_for, obsolete
from kvstore.up.unit_identities import UNIT_USERS


class NotSaved(Exception):
    """No snapshot can be saved now. The argument is the reason."""


async def save(files: HostFiles, path: str, last_name: str = "", last_version: str = "") -> tuple[str, str]:
    """Returns the current snapshot's name and version. Raises NotSaved, CertsError, ClientError and OSError."""
    if path != str(files.path / layout.SNAPSHOTS):  # The host's directory is in use, so its volume is there.
        require_volume(path)
    create_root(path)
    for leftover in Path(path).glob("hourly-*.db.kvstore-*.part"):
        leftover.unlink()
    _delete_obsolete(path, last_name)  # This also frees space while the member is down.
    own_url = files.state().client_url
    async with Client(
        [own_url] if own_url else files.endpoints(), certs_dir=_identity(files), wait_for_endpoints=False
    ) as client:
        endpoint, is_current = await snapshot.latest(client.caller)
        if not is_current:
            raise NotSaved("the member has no quorum, so it may lack acknowledged writes")
        status = await client.caller.at(endpoint, STATUS, StatusRequest(), timeout_s=10.0)
        # Unlike the revision, the index also changes with users, roles and quotas.
        version = f"{status.header.cluster_id:x}-{status.raftAppliedIndex}"
        if version == last_version and os.path.exists(os.path.join(path, last_name)):
            os.utime(os.path.join(path, last_name))
            return last_name, version
        data, size = files.path / layout.MEMBER_DATA, status.dbSizeInUse
        # The member first writes a copy into its data directory.
        needed = 2 * size if os.stat(path).st_dev == os.stat(data).st_dev else size
        _delete_obsolete(path, last_name, needed)
        _require_space(data, size)
        _require_space(path, needed)
        name = name_for(time.time(), status.header.cluster_id)
        await snapshot.save(
            client.caller,
            endpoint,
            os.path.join(path, name),
            lambda done, total: _require_space(path, total - done),
        )
    _delete_obsolete(path, name)
    return name, version


def _identity(files: HostFiles) -> str:
    host = identify(files.path)
    candidates = [host.identity(ROOT_USER), host.path(layout.CERTS, "clients", UNIT_USERS["backup"])]
    if found := next(filter(os.path.exists, candidates), ""):
        return found
    raise NotSaved(f"this host has no certificate that may save one, such as a copy of {candidates[1]}")


def _disk(path: str | Path) -> Disk:
    usage = shutil.disk_usage(path)
    return Disk(usage.total, usage.free)


def _require_space(path: str | Path, needed_bytes: int) -> None:
    if (disk := _disk(path)).spare < needed_bytes:
        wanted = disk.free - disk.spare + needed_bytes
        raise NotSaved(
            f"{path} has {disk.free >> 20} MiB free, but a snapshot needs {(wanted >> 20) + 1} MiB"
        )


def _delete_obsolete(path: str, latest: str, needed_bytes: int = 0) -> None:
    for one in obsolete(saved_in(path), latest, _disk(path), needed_bytes):
        os.unlink(os.path.join(path, one.name))


async def _main(directory: str, path: str, *last: str) -> int:
    task = asyncio.create_task(save(HostFiles(Path(directory)), path, *last))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        print(*await task)
    except (NotSaved, CertsError, ClientError) as error:
        print(error)
    except OSError as error:
        print(f"{error.filename or path}: {error.strerror}")
    else:
        return 0
    return 1


if __name__ == "__main__":
    os.nice(10)
    with contextlib.suppress(asyncio.CancelledError):
        sys.exit(asyncio.run(_main(*sys.argv[1:])))
    sys.exit(1)
