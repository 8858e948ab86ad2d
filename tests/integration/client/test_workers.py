"""Views, live settings and instance lists pass to workers that are not forked. Locks and leases do not."""

import asyncio
import copy
import dataclasses
import gc
import multiprocessing
import os
import pickle
import threading
from concurrent.futures import ProcessPoolExecutor

import cloudpickle
import pytest

from kvstore import client as aio
from kvstore.client.recipes.view import HISTORY_LENGTH
from kvstore.client.sync import Client
from kvstore.client.threads import background_loop
from kvstore.discovery import Instances, announce
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

SPAWN = multiprocessing.get_context("spawn")


@dataclasses.dataclass
class Settings:
    size: int = 1


@dataclasses.dataclass
class Holder:
    held: object


@pytest.fixture(scope="module")
def endpoints():
    with running_cluster(size=1) as cluster, announce("web", port=9, endpoints=cluster.endpoints):
        yield cluster.endpoints


@pytest.fixture
def client(endpoints):
    with Client(endpoints) as client:
        client.put("c/size", "5")
        yield client


@pytest.fixture
def pool():
    with ProcessPoolExecutor(1, SPAWN) as pool:
        yield pool


def sent(value):
    return pickle.loads(pickle.dumps(value))


def read(view, settings, web):
    return view["c/size"], settings.get().size, len(web)


def follow(client, view, settings, web):
    assert read(view, settings, web) == (b"5", 5, 1)
    client.put("c/size", "6")
    with announce("web", port=10, endpoints=client):
        wait_for(lambda: read(view, settings, web) == (b"6", 6, 2), "the changes")
    assert view.status.state == web.status.state == "running"
    view.stop(), web.stop()
    assert view.status.state == web.status.state == "stopped"


async def next_change(client, view):
    size = view["c/size"]
    await client.put("c/size", "6")
    return size, (await anext(view.changes()))[0].value


def run_next_change(client, view):
    return asyncio.run(next_change(client, view))


def start_and_read(view, settings, web):
    return read(view.start(), settings, web.start())


def usage():
    """Returns the number of this process's threads, open files and background tasks."""
    gc.collect()
    tasks = background_loop.call(asyncio.all_tasks)
    return threading.active_count(), len(os.listdir("/dev/fd")), len(tasks)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_started_objects_follow_the_store_in_a_process(client, method):
    view, web = client.view("c/").start(), Instances("web", endpoints=client).start()
    wait_for(lambda: len(web) == 1, "one instance")
    arguments = client, view, view.decoded(Settings), web
    worker = multiprocessing.get_context(method).Process(target=follow, args=arguments, daemon=True)
    worker.start()
    worker.join()
    assert worker.exitcode == 0
    assert view.status.state == web.status.state == "running"
    wait_for(lambda: len(web) == 1, "one instance")
    view.stop(), web.stop()


async def test_open_asyncio_objects_can_be_read_in_a_pool(endpoints, client, pool):
    run = asyncio.get_running_loop().run_in_executor
    async with aio.Client(endpoints) as own, own.view("c/") as view, Instances("web", endpoints=own) as web:
        assert await run(pool, read, view, view.decoded(Settings), web) == (b"5", 5, 1)
        assert await run(pool, run_next_change, own, view) == (b"5", b"6")


@pytest.mark.slow
@pytest.mark.parametrize("task", [read, start_and_read])
@pytest.mark.parametrize("kind", [Client, aio.Client])
def test_a_worker_keeps_nothing_of_finished_tasks(endpoints, client, kind, task):
    with SPAWN.Pool(1) as pool, Instances("web", endpoints=endpoints) as web:
        idle, own = pool.apply(usage), kind(endpoints)
        view = own.view("c/").start()
        arguments = view, view.decoded(Settings), web
        assert pool.starmap(task, [arguments] * 20, chunksize=1) == [(b"5", 5, 1)] * 20
        wait_for(lambda: pool.apply(usage) == idle, lambda: f"{idle}, not {pool.apply(usage)}")
    background_loop.run(getattr(view, "_of", view).stop())
    background_loop.run(getattr(own, "_of", own).close())


def test_objects_that_were_never_opened_arrive_unopened(endpoints, client, pool):
    assert pool.submit(client.view("c/").decoded(Settings).get).result() == Settings(5)
    for unopened in aio.Client(endpoints).view("c/"), Instances("web"):
        with pytest.raises(RuntimeError, match="is not open"):
            len(sent(unopened))


def test_the_view_of_a_group_still_ignores_keys_without_a_lease(client, pool):
    with client.group("g").join("member"), client.group("g").view() as view:
        client.put("g/other", "")
        assert pool.submit(list, view).result() == ["g/member"]


@pytest.mark.slow
def test_a_worker_has_the_last_valid_settings(client, pool):
    with client.view("c/") as view:
        settings = view.decoded(Settings)
        assert settings.get().size == 5
        for number in range(HISTORY_LENGTH + 1):
            revision = client.put("c/size", f"invalid {number}").revision
            wait_for(lambda: view.revision >= revision, "the change")  # noqa: B023
        assert pool.submit(settings.get).result() == Settings(5)


@pytest.mark.slow
def test_a_worker_has_the_last_known_state_during_an_outage(pool):
    with running_cluster(size=1) as cluster, Client(cluster.endpoints, timeout_s=2) as client:
        client.put("c/size", "5")
        with client.view("c/") as view:
            cluster.running[0].kill()
            assert pool.submit(view.decoded(Settings).get).result() == Settings(5)


def test_the_error_names_a_decoder_that_cannot_be_pickled(client):
    class Local: ...

    for decoder, name in (Local, "Local"), (lambda snapshot: 0, "<lambda>"):
        with pytest.raises((AttributeError, pickle.PicklingError), match=f"be_pickled.<locals>.{name}"):
            pickle.dumps(client.view("c/").decoded(decoder))


def test_copies_follow_the_same_view(client):
    with client.view("c/") as view:
        settings = view.decoded(lambda snapshot: snapshot["c/size"])
        copies = [copy.copy(settings), copy.deepcopy(settings), dataclasses.asdict(Holder(settings))["held"]]
        shallow = copy.copy(view)
        client.put("c/size", "6")
        wait_for(lambda: view["c/size"] == b"6", "the change")
        assert [shallow["c/size"], *(each.get() for each in copies)] == [b"6"] * 4


def test_a_copy_keeps_a_received_view_open(client):
    with client.view("c/") as view:
        own, received = sent((client, view._of))
    with own:
        assert received["c/size"] == b"5"
        received = copy.copy(received)
        gc.collect()
        client.put("c/size", "6")
        wait_for(lambda: received["c/size"] == b"6", "the change")


def assert_is_rejected(bound):
    for each in bound, getattr(bound, "_of", bound):
        with pytest.raises(
            (TypeError, pickle.PicklingError),
            match=f"pass the client .* create the {type(bound).__name__} object",
        ):
            pickle.dumps(each)
        assert vars(copy.copy(each)) == vars(each)


def test_locks_cannot_be_pickled(client):
    locks = [make("l") for make in (client.lock, client.read_lock, client.write_lock, client.leadership)]
    for lock in *locks, client.semaphore("s", 2):
        assert_is_rejected(lock)
        assert not copy.deepcopy(lock).is_held
        with lock:
            assert_is_rejected(lock)
            assert copy.copy(lock).token == lock.token


def test_cloudpickle_passes_a_lock_or_job_only_before_it_is_used(client):
    for each in client.lock("l"), client.semaphore("s", 2), client.leader_job("j", id):
        with pytest.raises(pickle.PicklingError, match="pass the client"):
            pickle.dumps(each)
        with pickle.loads(cloudpickle.dumps(each)) as received:
            assert type(received) is type(each)
        with each, pytest.raises(TypeError, match="pass the client"):
            cloudpickle.dumps(each)


def test_leased_objects_can_be_pickled_only_before_they_are_used(client):
    unused = [
        client.group("g").join("member"),
        client.double_barrier("b", 1),
        announce("other", port=9, endpoints=client),
    ]
    for each in unused:
        assert type(sent(each)) is type(each)
    for each in *unused, client.lease(5), client.leader_job("j", id), client.watch("w"):
        with each:
            assert_is_rejected(each)
