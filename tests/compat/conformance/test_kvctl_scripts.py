"""Tests the commands and flags that kvctl adds to etcdctl's for people and scripts."""

import json
import random
import subprocess

import pytest

from kvstore.cli.commands import ls
from kvstore.cli.lease_ids import parse_lease_id
from kvstore.client.sync import Client
from tests.support.programs import run_kvctl
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for


@pytest.fixture
def store(endpoint):
    with Client(endpoint) as client:
        client.delete("", prefix=True)
        yield client


@pytest.fixture
def kvctl(endpoint, store):
    def run(*words, stdin=b"", name="kvctl"):
        status, out, error = run_kvctl(["--endpoints", endpoint, *words], stdin, name=name)
        return status, out.decode(), error

    return run


@pytest.mark.parametrize("seed", range(3))
def test_ls_lists_one_level(kvctl, store, monkeypatch, seed):
    rng = random.Random(seed)
    keys = sorted({"".join(rng.choices("a/0.", k=rng.randint(1, 5))) for _ in range(40)})
    for key in keys:
        store.put(key, "")
    for prefix in "", "a", "a/", "/", "missing":
        monkeypatch.setattr(ls, "PAGE_KEYS", rng.choice([1, 3, 1000]))
        below = [key for key in keys if key.startswith(prefix)]
        names = {prefix + "".join(key.removeprefix(prefix).partition("/")[:2]) for key in below}
        assert kvctl("ls", prefix)[1].split() == sorted(names)
        assert json.loads(kvctl("ls", prefix, "-r", "-w", "json")[1]) == below


def test_ls_and_tables_keep_each_key_on_one_line(kvctl, store):
    lease = store.lease_grant(60)
    revision = store.put(b"a\n\xff", "é" * 500, lease=lease).revision
    assert kvctl("ls")[1] == '"a\\n\\xff"\n'
    row = kvctl("get", "a", "--prefix", "-w", "table")[1].splitlines()[3]
    cells = ['"a\\n\\xff"', "é" * 48 + "... (1000 bytes)", str(revision), f"{lease.id:016x}"]
    assert [cell.strip() for cell in row.strip("|").split("|")] == cells
    assert kvctl("get", "a", "-w", "table", name="etcdctl")[0] == 4


def test_exit_statuses(kvctl, store):
    is_missing = b'version("key") = "0"\n\n\n\n'
    for expected in (0, 6):
        assert kvctl("get", "key", "--exit-status")[0] == 6 - expected
        assert kvctl("get", "key", "--exit-status", "--count-only", "-w", "fields")[0] == 6 - expected
        assert kvctl("txn", "--exit-status", stdin=is_missing)[0] == expected
        leases = set(store.leases())
        assert kvctl("put", "key", str(expected), "--if-absent", "--ttl", "10m")[0] == expected
        assert len(set(store.leases()) - leases) == (expected == 0)
    (stored,) = store.get("key").kvs
    assert (stored.value, store.lease_time_to_live(stored.lease).granted_ttl_s) == (b"0", 600)
    assert kvctl("txn", stdin=is_missing)[0] == 0
    assert [kvctl("del", "key", "--exit-status")[:2] for _ in range(2)] == [(0, "1\n"), (6, "0\n")]
    assert kvctl("get", "key")[0] == kvctl("del", "key")[0] == 0


@pytest.mark.parametrize(
    "words",
    [
        "put k v --ttl 0",
        "put k v --ttl 5 --lease 1",
        "put k v --keep-alive --ignore-lease",
        "put k v --keep-alive --if-absent",
        "put k v --keep-alive --prev-kv",
        "put k --if-absent --ignore-value",
        "watch k --initial --rev 1",
        "ls a b",
    ],
)
def test_contradictions_are_rejected(kvctl, store, words):
    assert kvctl(*words.split())[0] == 128 and not store.values("")


@pytest.mark.parametrize(
    "line", ["put k v --ttl 0", "put k v --keep-alive", "put k v --if-absent", "del k --exit-status"]
)
def test_a_transaction_rejects_flags_that_it_cannot_honor(kvctl, line):
    status, _, error = kvctl("txn", stdin=f"\n{line}\n\n\n".encode())
    assert status == 3 and "is not for a transaction" in str(error)


def test_an_empty_prefix_deletes_nothing_unless_the_name_is_etcdctl(kvctl, store):
    store.put("key", "")
    for status, _, error in kvctl("del", "", "--prefix"), kvctl("txn", stdin=b'\ndel "" --prefix\n\n\n'):
        assert status == 128 and "kvctl del --from-key ''" in str(error)
    assert kvctl("del", "--from-key", "")[:2] == (0, "1\n")
    store.put("key", "")
    assert kvctl("del", "", "--prefix", name="etcdctl")[:2] == (0, "1\n")


def test_a_printed_lease_id_is_accepted(kvctl, store):
    lease = store.lease_grant(60, 10**16 + 12345)
    store.put("key", "", lease=lease)
    text = str(json.loads(kvctl("get", "key", "-w", "json")[1])["kvs"][0]["lease"])
    assert "remaining" in kvctl("lease", "timetolive", text)[1]
    assert (
        kvctl("lease", "keep-alive", "--once", text)[0] == kvctl("put", "other", "v", "--lease", text)[0] == 0
    )
    assert kvctl("txn", stdin=f'lease("other") = "{text}"\n\n\n\n'.encode())[1] == "SUCCESS\n"
    assert kvctl("lease", "revoke", text, name="etcdctl")[0] == 128
    assert kvctl("lease", "revoke", text)[0] == 0 and not store.values("")


def test_each_form_of_a_lease_id_has_one_meaning():
    rng = random.Random(0)
    for number in (10**16, 2**63 - 1, -(2**63) + 0xA, *(rng.randrange(10**16, 2**63) for _ in range(1000))):
        assert {parse_lease_id(form) for form in (f"{number:016x}", f"{number % 2**64:x}", str(number))} == {
            number
        }
    assert parse_lease_id("100") == 0x100


@pytest.mark.slow
def test_watch_initial_follows_a_key_that_is_kept_alive(endpoint, store):
    def start(*words):
        command = [*KVCTL, "--endpoints", endpoint, *words]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=clean_environment())

    def lines(count):
        return [watcher.stdout.readline().strip() for _ in range(count)]

    with start("put", "workers/1", "ready", "--keep-alive") as keeper:
        try:
            assert keeper.stdout.readline() == "OK\n"
            with start(
                "watch", "workers/", "--prefix", "--initial", "--", "printenv", "ETCD_WATCH_KEY"
            ) as watcher:
                try:
                    put = ["PUT", "workers/1", "ready", '"workers/1"']
                    assert lines(4) == put
                    store.delete("workers/1")
                    assert sorted(lines(8)) == sorted(["DELETE", "workers/1", "", '"workers/1"', *put])
                finally:
                    watcher.kill()
        finally:
            keeper.terminate()
    assert keeper.returncode == 0
    wait_for(lambda: not store.values(""))
