"""This version opens the data directories and snapshots of earlier versions, and serves all their contents."""

import json
import lzma
import tarfile
from pathlib import Path

import pytest

from kvstore.member.state.encoding.long_keys import TREE_VERSION, leaf_of
from kvstore.member.state.encoding.records import LONG_KEYS
from kvstore.member.state.storage.snapshot import read_feature_version, read_value
from tests.compat.stored.make import LONG_PREFIX, PEER, served
from tests.support.etcd.snapshots import assert_passwords, output_of
from tools.launcher.calls import Calls
from tools.launcher.cluster import Member
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL, program_path

FORMATS = sorted(Path(__file__).parent.glob("format-*"))
RESTORED_ID = {"cluster": "48276a8f75b6a87"}
"""The cluster ID that a restore derives from its flags. A member that founds a cluster alone may vary that ID."""


@pytest.mark.slow
@pytest.mark.parametrize("stored", FORMATS, ids=lambda path: path.name)
def test_stored_data_is_read_completely(stored, tmp_path):
    expected = json.loads((stored / "held.json").read_text())
    for kind in ("stopped", "killed"):
        with tarfile.open(stored / f"{kind}.tar.xz") as tar:
            tar.extractall(tmp_path / kind)
        assert served_from(tmp_path / kind / "data") == expected[kind]
    snapshot = tmp_path / "snapshot.db"
    snapshot.write_bytes(lzma.decompress((stored / "snapshot.db.xz").read_bytes()))
    assert served_from(restored(snapshot)) == expected["stopped"] | RESTORED_ID


@pytest.mark.slow
@pytest.mark.parametrize("stored", FORMATS, ids=lambda path: path.name)
def test_a_stored_directory_is_saved_without_starting_a_member(stored, tmp_path):
    with tarfile.open(stored / "stopped.tar.xz") as tar:
        tar.extractall(tmp_path)
    database, snapshot = tmp_path / "data/member/db/state.mdb", tmp_path / "snapshot.db"
    before = database.read_bytes()
    output_of(KVCTL, "snapshot", "save", str(snapshot), f"--data-dir={tmp_path}/data")
    assert database.read_bytes() == before
    expected = json.loads((stored / "held.json").read_text())["stopped"]
    assert served_from(restored(snapshot)) == expected | RESTORED_ID


@pytest.mark.slow
@pytest.mark.parametrize(("name", "has_trees"), [("format-2-buckets", False), ("format-3", True)])
def test_stored_long_keys_end_up_in_a_tree(name, has_trees, tmp_path):
    """Release 0.9.0 wrote format-2-buckets."""
    with tarfile.open(Path(__file__).parent / name / "stopped.tar.xz") as tar:
        tar.extractall(tmp_path)
    database = str(tmp_path / "data/member/db/state.mdb")
    assert (read_feature_version(database) == TREE_VERSION) == has_trees
    served_from(tmp_path / "data")
    assert read_feature_version(database) == TREE_VERSION
    assert LONG_PREFIX in read_value(database, LONG_KEYS, leaf_of(LONG_PREFIX))


def restored(snapshot):
    """Restores a snapshot with its revisions unchanged. Returns the new data directory."""
    data_dir = snapshot.with_name("restored")
    flags = ["--name=stored", f"--initial-cluster=stored={PEER}", f"--initial-advertise-peer-urls={PEER}"]
    flags += [f"--data-dir={data_dir}", "--bump-revision=0", "--new-cluster-id=false"]
    output_of(KVCTL, "snapshot", "restore", str(snapshot), *flags)
    return data_dir


def served_from(data_dir):
    """Starts a member on a stored data directory, with new addresses. Returns everything that it serves."""
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [program_path("kvstore"), "--data-dir", str(data_dir), "--name=stored"]
    command += [f"--listen-client-urls=http://{client}", f"--advertise-client-urls=http://{client}"]
    command += [f"--listen-peer-urls=http://{peer}"]
    member = Member("stored", client, command, data_dir.with_name(f"{data_dir.name}.log"))
    calls = Calls(client)
    member.start()
    try:
        member.wait_ready()
        contents = served(calls)
        assert "k, bytes" in output_of(KVCTL, f"--endpoints={client}", "quota", "get", "k")
        assert_passwords(calls)
        return contents
    finally:
        member.stop()
        calls.close()
