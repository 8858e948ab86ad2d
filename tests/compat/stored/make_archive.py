"""Generates archives in the format of one version, by running that version. It takes up to three minutes:

    git clone . /tmp/version && git -C /tmp/version checkout 86b229e5
    python -m tests.compat.stored.make_archive /tmp/version tests/compat/stored/archive-1

plaintext.tar.xz   archive/ and the data directory data/ of the member that wrote it
encrypted.tar.xz   the same for a second member, with its key in archive.key
expected.json      for each of the two, the checkpoints: a time and the state that the member served at that time

The member's clock starts at a fixed date and advances by a day during a restart. In format 1 that causes a second base
snapshot. Later formats measure the interval between base snapshots with a monotonic clock, so the generator shortens
the interval instead.
"""

import json
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from tests.compat.stored.make import PEER, _abbreviate, _without_owner
from tests.support.etcd.snapshots import leases_of, populate, roles_of, users_of
from tools.launcher.cluster import Member
from tools.launcher.ports import free_ports
from tools.launcher.programs import clean_environment
from tools.launcher.waiting import wait_for

KINDS = ("plaintext", "encrypted")
KEY = "0123456789abcdef" * 4
RELATIVE_URL = "file:///proc/self/cwd/archive"
"""The member's archive URL. A data directory records the URL, so it must be valid wherever a fixture is unpacked."""
START = datetime(2025, 1, 1, tzinfo=UTC)
QUIET_S = 1.5
"""Seconds without writes on each side of a checkpoint, since merged segments record times only to the second."""
SEGMENTS = 105
"""The number of small segments to write. The archiver merges 100 at a time; on a busy host the archiver may write fewer
than 100, and the generator then fails instead of producing a fixture without a merged segment."""
SHIFTED_CLOCK = """
import time
_time, _time_ns = time.time, time.time_ns
time.time = lambda: _time() + {0}
time.time_ns = lambda: _time_ns() + {0} * 10**9
"""
FREQUENT_BASES = """
import contextlib
with contextlib.suppress(ImportError):
    from kvstore.member.archive import maintenance
    maintenance.BASE_EVERY_MS = 50_000
"""
IDLE_S = 35
"""Seconds without writes at the end, so that formats with heartbeat files write one."""


def state(calls):
    """Returns the revision, keys, leases, users and roles that a member serves, in the form of expected.json."""
    result = calls.range_all()
    keys = [
        (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in result.kvs
    ]
    return {
        "revision": result.header.revision,
        "keys": _abbreviate(keys),
        "leases": _abbreviate(leases_of(calls)),
        "users": _abbreviate(users_of(calls)),
        "roles": _abbreviate(roles_of(calls)),
    }


def member_of(program, data_dir, *flags):
    """Returns a single member on free ports, which has not been started."""
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [*program, "--data-dir", str(data_dir), "--name=stored", *flags]
    command += [f"--listen-client-urls=http://{client}", f"--advertise-client-urls=http://{client}"]
    command += [f"--listen-peer-urls=http://{peer}"]
    return Member("stored", client, command, data_dir.with_name(f"{data_dir.name}.log"))


def key_flags(directory):
    """Returns the flag for the key of an unpacked fixture, if its archive is encrypted."""
    return [f"--archive-key-file={path}" for path in directory.glob("archive.key")]


class Recording:
    """Runs the member of one fixture and records its checkpoints."""

    def __init__(self, source, directory):
        self.source, self.directory = source, directory
        self.member = member_of(
            (sys.executable, "-m", "kvstore"),
            directory / "data",
            *(f"--initial-advertise-peer-urls={PEER}", f"--initial-cluster=stored={PEER}"),
            *(f"--archive-url={RELATIVE_URL}", *key_flags(directory)),
        )
        self.shift_s = int(START.timestamp() - time.time())
        self.checkpoints = []

    def start(self, customization=""):
        (self.directory / "sitecustomize.py").write_text(SHIFTED_CLOCK.format(self.shift_s) + customization)
        environment = clean_environment() | {
            "PYTHONPATH": f"{self.source}:{self.directory}",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        with self.member.log_path.open("ab") as log:
            self.member.process = subprocess.Popen(
                self.member.command, cwd=self.directory, stdout=log, stderr=log, env=environment
            )
        self.member.wait_ready()

    def stop(self):
        self.member.signal(signal.SIGTERM)
        self.member.process.wait()

    def wait_for_files(self, pattern, count):
        wait_for(lambda: len(list(self.directory.glob(f"archive/*/{pattern}"))) >= count, pattern, 90)

    def checkpoint(self, name, is_last=False):
        """Records the state between two puts, so that exactly one state has its revision."""
        self.member.calls.put(b"checkpoint", name.encode())
        time.sleep(QUIET_S)
        now = datetime.fromtimestamp(time.time() + self.shift_s, UTC).isoformat(timespec="milliseconds")
        served_state = state(self.member.calls)
        self.checkpoints.append({"name": name, "time": now.replace("+00:00", "Z"), "state": served_state})
        time.sleep(QUIET_S)
        if not is_last:
            self.member.calls.delete(b"checkpoint")

    def run(self):
        calls = self.member.calls
        self.start()
        self.wait_for_files("*.base", 1)
        populate(calls)
        self.checkpoint("populated")
        for number in range(SEGMENTS):
            calls.put(b"counter%d" % (number % 3), b"%d" % number)
            time.sleep(0.55)  # The archiver writes a segment every half second.
            if number == SEGMENTS // 2:
                calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=7))
                self.checkpoint("merged")
        self.wait_for_files("*-1.log", 1)
        self.stop()

        self.shift_s += 25 * 3600
        self.start(FREQUENT_BASES)
        calls.put(b"restarted", b"a day later")
        self.wait_for_files("*.base", 2)
        calls("Auth/UserAdd", pb.AuthUserAddRequest(name="late", password="of late"))
        calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name="late"))
        permission = Permission(permType=Permission.READWRITE, key=b"late")
        calls("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="late", perm=permission))
        calls("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="late", role="late"))
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=8, TTL=1))
        calls.put(b"expires", b"soon", 8)
        wait_for(lambda: not calls.range(b"expires").kvs, "the lease expires")
        self.checkpoint("restarted")

        calls("Auth/UserDelete", pb.AuthUserDeleteRequest(name="late"))
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=9, TTL=7200))
        calls.put(b"late", b"leased", 9)
        calls.compact(calls.delete(b"t", b"u").header.revision)
        self.checkpoint("newest", is_last=True)
        time.sleep(IDLE_S)
        self.stop()


def record(source, target, kind):
    """Writes one fixture into the directory `target`, and returns its checkpoints."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        if kind == "encrypted":
            (directory / "archive.key").write_text(f"{KEY}\n")
        recording = Recording(source, directory)
        try:
            recording.run()
        finally:
            recording.member.close()
        with tarfile.open(target / f"{kind}.tar.xz", "w:xz", preset=9) as tar:
            for path in (*sorted(directory.glob("archive*")), directory / "data"):
                tar.add(path, path.name, filter=_without_owner)
        return recording.checkpoints


def main(source, target):
    source, target = Path(source).resolve(), Path(target)
    target.mkdir(parents=True)
    with ThreadPoolExecutor() as pool:
        expected = dict(zip(KINDS, pool.map(lambda kind: record(source, target, kind), KINDS)))
    (target / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
