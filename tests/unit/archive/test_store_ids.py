"""A store (the data of one cluster) keeps its ID in the archive, and a copy of its data directory gets another ID.

An ID is the name of a history, which is one directory of the archive. life_cycle.py generates more cases.
"""

import random
from unittest import mock

import pytest

from kvstore.backup.archive import NotArchived
from kvstore.backup.point_in_time import Moment, Position
from kvstore.member.archive.stores import StoreFailed
from tests.unit.archive.world import World, put, restored_state

KEY, OTHER_KEY = bytes(range(32)), bytes(32)


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, random.Random(1)).running() as world:
        yield world


def directories(world):
    return {path.partition("/")[0] for path in world.store.files}


def elect_and_write(cluster, **changes):
    """Elects a leader that archives one write, and returns the directory that it wrote to."""
    cluster.world.now_ms += 60_000
    cluster.elect(**changes)
    cluster.settle()
    put(cluster, cluster.task.name.encode())
    cluster.settle()
    return cluster.history


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(), (KEY,)], ids=["plaintext", "encrypted"])
@pytest.mark.parametrize("is_trimmed", [False, True], ids=["whole log", "trimmed log"])
def test_ids_survive_a_rolling_upgrade_and_the_deletion_of_their_directories(world, keys, is_trimmed):
    cluster, ids = world.start(is_old=True, keys=keys, retention_s=3600.0), []
    for is_old in (True, False, True, False):
        ids.append(elect_and_write(cluster, is_old=is_old))
        for name in ("", *ids):
            assert restored_state(Moment(world.archive(keys, name))) == cluster.states[cluster.index]
        if is_trimmed:
            cluster.trim_log()
    assert len(set(ids)) == (4 if is_trimmed else 2)
    for _ in range(2):
        cluster.maintain("inspect", "tidy")
        world.now_ms += 7_200_000
    assert directories(world) == {cluster.history}
    for name in ids:
        assert [
            catalog_entry.store_id for catalog_entry in world.archive(keys, name).open()[1].values()
        ] == ids[:1]


@pytest.mark.parametrize("is_old", [True, False], ids=["upgraded", "encrypted"])
def test_a_copy_that_claims_to_continue_a_running_store_is_another_store(world, is_old):
    original, keys = world.start(is_old=is_old), () if is_old else (KEY,)
    original_id = elect_and_write(original)
    copy = world.start_copy(original, keys=keys)
    copy_id = elect_and_write(copy)
    elect_and_write(copy)
    put(original, b"later")
    original.settle()
    assert restored_state(Moment(world.archive((), original_id))) == original.states[original.index]
    assert restored_state(Moment(world.archive(keys, copy_id))) == copy.states[copy.index]
    with pytest.raises(NotArchived, match="choose one with --history"):
        restored_state(Moment(world.archive()))


@pytest.mark.parametrize("is_old", [True, False], ids=["format 1", "format 2"])
def test_a_member_with_another_key_refuses_to_append(world, is_old):
    cluster = world.start(keys=[KEY], is_old=is_old)
    store_id, files = elect_and_write(cluster), dict(world.store.files)
    elect_and_write(cluster, keys=[OTHER_KEY], is_old=False)
    assert world.store.files == files and cluster.behind_s() > 0
    assert f"history {store_id} is encrypted with another key" in str(cluster.errors[-1])
    elect_and_write(cluster, keys=[KEY])
    assert restored_state(Moment(world.archive([KEY], store_id))) == cluster.states[cluster.index]


def test_a_restored_cluster_may_use_another_key_and_names_the_original_store(world):
    original = world.start()
    store_id = elect_and_write(original)
    elect_and_write(original, keys=[KEY])
    restored = world.start_restored(Moment(world.archive([KEY])), keys=[OTHER_KEY])
    [catalog_entry] = world.archive((), elect_and_write(restored)).open()[1].values()
    assert restored.behind_s() == 0 and (catalog_entry.origin.id, catalog_entry.origin.reason) == (
        store_id,
        "restore",
    )


@pytest.mark.parametrize("has_tried", [True, False], ids=["failed upload", "no upload"])
def test_a_deposed_leader_does_not_give_a_new_store_a_second_id(world, has_tried):
    """The first two leaders both find an empty archive, so each of them chooses an ID."""

    def reject_writes(verb, path):
        if verb == "write":
            raise StoreFailed("503 Slow Down")

    cluster = world.start()
    put(cluster, b"first")
    with mock.patch.object(world.store, "before_request", reject_writes):
        if has_tried:
            cluster.upload()
        cluster.elect()
        cluster.upload()
    cluster.upload(cluster.deposed, is_final=True)
    cluster.settle()
    assert restored_state(Moment(world.archive())) == cluster.states[cluster.index]
    assert directories(world) == {cluster.history}


def test_a_stopping_leader_completes_a_history_that_has_only_a_base_snapshot(world):
    cluster = world.start()
    cluster.machine.flush()
    cluster.tick()
    cluster.upload()
    cluster.maintain("inspect", "take_base")
    assert [path.rpartition(".")[2] for path in world.store.files] == ["base"]
    put(cluster, b"last")
    cluster.upload(is_final=True)
    assert restored_state(Moment(world.archive())) == cluster.states[cluster.index]


@pytest.mark.parametrize("is_old", [True, False], ids=["upgraded", "encrypted"])
def test_a_time_before_a_continuation_leads_to_the_state_at_that_time(world, is_old):
    cluster = world.start(is_old=is_old)
    elect_and_write(cluster)
    at_ms, expected = cluster.wall_ms + 1000, cluster.states[cluster.index]
    elect_and_write(cluster, restart=True, is_old=False, keys=() if is_old else (KEY,))
    with pytest.raises(NotArchived, match=r"before that time is --position \S+$") as caught:
        restored_state(Moment(world.archive(), at_ms=at_ms))
    position = Position.parse(str(caught.value).split()[-1])
    assert restored_state(Moment(world.archive(), position=position)) == expected
