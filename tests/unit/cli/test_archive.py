"""What kvctl says about an archive, and how it keeps only the newest snapshots in a directory."""

import json
import random
import re
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from kvstore.backup.point_in_time import Moment
from kvstore.cli.commands.backup.snapshot import next_path, remove_old
from kvstore.member.archive.stores import Folder
from kvstore.member.commands import Kind
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tests.support.programs import run_kvctl
from tests.unit.archive.world import World

KEY, NEW_KEY = bytes(range(32)), bytes(32)


@pytest.fixture
def world(tmp_path):
    (tmp_path / "archive").mkdir()
    store = Folder(str(tmp_path / "archive"))
    with World(tmp_path, random.Random(1), store, f"file://{tmp_path}/archive").running() as world:
        yield world


def fill(cluster, count=3):
    cluster.settle()
    for _ in range(count):
        cluster.world.now_ms += 1000
        cluster.write((Kind.PUT, PutRequest(key=b"k%d" % cluster.machine.revision)))
        cluster.upload()
    cluster.settle()
    return cluster


def kvctl(*words):
    status, out, err = run_kvctl(list(map(str, words)))
    return status, out.decode(), err.decode()


def restore(world, *flags):
    return kvctl("snapshot", "restore", "--archive", world.url, "--data-dir", world.path(), *flags)


def test_both_listed_times_and_the_printed_position_can_be_restored(world):
    cluster = fill(world.start())
    (row,) = json.loads(kvctl("archive", "list", world.url, "-w", "json")[1])
    assert (row["archive"], row["firstRevision"], row["lastRevision"], row["keys"]) == (
        cluster.history,
        1,
        4,
        3,
    )
    assert " 0 keys in" in restore(world, "--at", row["from"])[1]
    status, out, err = restore(world, "--at", row["to"])
    assert (status, err) == (0, "") and " 3 keys in" in out and f"history {cluster.history} (store0)" in out
    again = restore(world, *re.search(r"--position \S+", out)[0].split())[1]
    assert re.search(r"of cluster \w+", again)[0] == re.search(r"of cluster \w+", out)[0]


def test_restore_asks_which_history_is_meant(world):
    production = fill(world.start())
    before_the_drill = json.loads(kvctl("archive", "list", world.url, "-w", "json")[1])[0]["to"]
    drill = fill(world.start_restored(Moment(world.archive())), count=1)
    status, _, err = restore(world)
    assert status == 1 and "--history ID" in err
    assert re.search(f"{production.history}  store0, 2026.* to 2026.*, revision 4, 3 keys\n", err)
    assert re.search(f"{drill.history}  store1, .* 4 keys, restored from {production.history}\n", err)
    assert " 3 keys in" in restore(world, "--history", production.history[:6])[1]
    assert " 3 keys in" in restore(world, "--at", before_the_drill)[1]
    assert " 4 keys in" in restore(world, "--archive", f"{world.url}/{drill.history}")[1]
    assert "has no history xyz" in restore(world, "--history", "xyz")[2]


def test_verify_names_a_corrupt_file_and_what_it_costs(world, tmp_path):
    cluster = fill(world.start())
    status, _, err = kvctl("archive", "verify", world.url, "--restore")
    assert (status, err) == (0, f"Restored history {cluster.history} as a test: revision 4, 3 keys\n")
    second = sorted((tmp_path / "archive").glob("*/*.log"))[1]
    second.write_bytes(second.read_bytes()[:-1])
    status, out, err = kvctl("archive", "verify", world.url, "--restore")
    corrupt, gap, failed, summary = err.splitlines()
    assert status == 1 and ", 1-2, " in out and "found 3 problems" in summary
    assert f"{second.name} is corrupt" in corrupt and "gap after entry 2" in gap
    assert f"the log has a gap after --position 2:{cluster.history}" in failed


def test_keys_can_be_rotated(world):
    cluster = fill(world.start(keys=[KEY]))
    cluster.elect(keys=[NEW_KEY, KEY])
    fill(cluster)
    old, new = (("--archive-key-file", *world.archive([key]).key_file) for key in (KEY, NEW_KEY))
    assert kvctl("archive", "verify", world.url, *old, *new)[0] == 0
    assert " 6 keys in" in restore(world, *new)[1], (
        "a base snapshot under the new key makes the old one dispensable"
    )
    assert " 1 keys in" in restore(world, *old, *new, "--revision", 2)[1]
    for (status, _, err), reason in (
        (restore(world), "is encrypted; name the key"),
        (restore(world, *new, "--revision", 2), "encrypted with another key"),
        (kvctl("archive", "verify", world.url, *new), "encrypted with another key"),
    ):
        assert status == 1 and reason in err and "corrupt" not in err


def test_encryption_can_be_turned_on_but_not_off(world):
    cluster = fill(world.start())
    plain = cluster.history
    cluster.elect(keys=[KEY])
    fill(cluster)
    key = "--archive-key-file", *world.archive([KEY]).key_file
    assert " 6 keys in" in restore(world, *key)[1]
    assert f"history {plain} is not encrypted" in kvctl("archive", "verify", world.url, *key)[2]
    files = world.store.list()
    cluster.elect(keys=[])
    fill(cluster)
    assert world.store.list() == files and "will not continue it in plaintext" in str(cluster.errors[-1])


NOON = datetime(2026, 12, 20, 5, tzinfo=timezone(timedelta(hours=-7)))


def test_only_old_snapshots_are_removed(tmp_path):
    paths = [Path(next_path(str(tmp_path), NOON + timedelta(days=day))) for day in range(40)]
    others = [tmp_path / "kvstore-20261220T120000Z.db.x1.part", tmp_path / "before-upgrade.db"]
    assert paths[0].name == "kvstore-20261220T120000Z.db"
    for path in [*paths, *others]:
        path.touch()
    assert remove_old(str(tmp_path), 3) == [str(path) for path in paths[:-3]]
    assert set(tmp_path.iterdir()) == {*paths[-3:], *others}
    assert remove_old(str(tmp_path), 3) == []
