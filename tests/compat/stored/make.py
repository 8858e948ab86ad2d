"""Generates the stored files of one version, by running that version:

    git clone . /tmp/version && git -C /tmp/version checkout 7951e67
    python -m tests.compat.stored.make /tmp/version tests/compat/stored/format-1

stopped.tar.xz    the data directory of a member that was stopped with SIGTERM
killed.tar.xz     the same store after more writes and a SIGKILL; the last writes are only in the log
snapshot.db.xz    a snapshot of the stopped state, saved by that version's kvctl
held.json         the contents and the identity that the member served, for "stopped" and for "killed"

The ports are fixed, because the data directory records them.
"""

import json
import lzma
import re
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from dataclasses import asdict
from pathlib import Path

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.snapshots import contents, populate
from tools.launcher.calls import Calls
from tools.launcher.cluster import Member
from tools.launcher.programs import clean_environment

CLIENT, PEER = "http://127.0.0.1:23790", "http://127.0.0.1:23800"
FLAGS = (
    *("--name", "stored", "--listen-client-urls", CLIENT, "--advertise-client-urls", CLIENT),
    *(
        "--listen-peer-urls",
        PEER,
        "--initial-advertise-peer-urls",
        PEER,
        "--initial-cluster",
        f"stored={PEER}",
    ),
)
ENDPOINT = CLIENT.removeprefix("http://")
COMPACTED = 44  # the revision at which populate() compacts
INSTANCE = b"/kvstore/services/web/127.0.0.1:9000"
LONG_PREFIX = b"deep/".ljust(600, b"d")


def served(calls):
    """Returns the cluster's identity and contents, in the form of held.json."""
    members = calls("Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse)
    state = {
        "cluster": f"{members.header.cluster_id:x}",
        "members": [f"{member.ID:x} {member.name} {list(member.peerURLs)}" for member in members.members],
        **{name: _abbreviate(value) for name, value in asdict(contents(calls, COMPACTED)).items()},
    }
    return json.loads(json.dumps(state))


def _abbreviate(value):
    """Converts a value to one string per item, and abbreviates long runs of one character."""
    if isinstance(value, list):
        return [_abbreviate(item) for item in value]
    if isinstance(value, dict):
        return [_abbreviate(item) for item in sorted(value.items())]
    return re.sub(r"(.)\1{99,}", lambda run: f"({run[1]} * {len(run[0])})", repr(value))


def main(source, target):
    target_dir = Path(target)
    target_dir.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = [sys.executable, "-m", "kvstore", "--data-dir", str(folder / "data"), *FLAGS]
        member = Member("stored", ENDPOINT, command, folder / "log")
        kvctl = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={ENDPOINT}"]

        def start():
            with member.log_path.open("ab") as log:
                member.process = subprocess.Popen(
                    member.command, cwd=source, stdout=log, stderr=log, env=clean_environment()
                )
            member.wait_ready()

        start()
        calls = Calls(ENDPOINT)
        populate(calls)
        for end in (b"", b"0", b"1", b"2", b"d" * 378, b"d" * 379, b"d" * 1_000):
            calls.put(LONG_PREFIX + end, b"long", 7)
        calls.delete(LONG_PREFIX + b"1")
        subprocess.run([*kvctl, "quota", "set", "k", "--keys", "1000"], cwd=source, check=True)
        announce = [*kvctl, "announce", "web", "--address=127.0.0.1:9000", "--check=none"]
        announcer = subprocess.Popen([*announce, "--ttl=24h", "--grace=24h"], cwd=source)
        while not any(kv.key == INSTANCE for kv in calls.range_all().kvs):
            time.sleep(0.1)
        expected = {"stopped": served(calls)}
        subprocess.run([*kvctl, "snapshot", "save", str(folder / "snapshot.db")], cwd=source, check=True)
        announcer.kill()  # SIGTERM would withdraw the instance
        announcer.wait()
        member.signal(signal.SIGTERM)
        member.process.wait()
        pack(folder / "data", target_dir / "stopped.tar.xz")
        start()
        for number in range(20):
            calls.put(b"late%d" % (number % 7), b"%d" % number, 7)
        calls.delete(b"late3")
        calls.put(LONG_PREFIX + b"late", b"long")
        calls.delete(LONG_PREFIX + b"2")
        expected["killed"] = served(calls)
        member.kill()
        calls.close()
        pack(folder / "data", target_dir / "killed.tar.xz")
        (target_dir / "snapshot.db.xz").write_bytes(
            lzma.compress((folder / "snapshot.db").read_bytes(), preset=9)
        )
    (target_dir / "held.json").write_text(json.dumps(expected, indent=1) + "\n")


def pack(folder, path):
    with tarfile.open(path, "w:xz", preset=9) as packed:
        packed.add(folder, "data", filter=_without_owner)


def _without_owner(entry):
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


if __name__ == "__main__":
    main(*sys.argv[1:])
