"""kvctl export and kvctl import against a real member."""

import base64
import contextlib
import json
import os
import pty
import random
import subprocess

import pytest

from kvstore.client.compare import Op
from kvstore.client.sync import Client
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import KVCTL, clean_environment

pytestmark = pytest.mark.slow


@pytest.fixture
def store():
    with running_cluster(flags=["--bcrypt-cost=4", "--max-txn-ops=100"]) as cluster:
        endpoint = cluster.endpoints[0]
        with Client(endpoint) as client:
            yield (
                client,
                lambda *words, stdin=b"": run_kvctl(["--endpoints", endpoint, *map(str, words)], stdin),
            )


def contents(client, prefix):
    return {kv.key.removeprefix(prefix): kv.value for kv in client.get(prefix, prefix=True).kvs}


@pytest.mark.parametrize("suffix", ["json", "yaml"])
@pytest.mark.parametrize(
    "count", [1_100, pytest.param(100_000, marks=[pytest.mark.deep, pytest.mark.timeout(600)])]
)
def test_a_prefix_round_trips_and_a_second_import_changes_nothing(store, tmp_path, suffix, count):
    client, kvctl = store
    rng, path = random.Random(1), tmp_path / f"keys.{suffix}"
    pairs = [
        (b"%d" % number + rng.randbytes(number % 3), rng.choice([b"", b"no", b"010", rng.randbytes(20)]))
        for number in range(count)
    ]
    pairs = list(dict(pairs).items())
    for offset in range(0, len(pairs), 100):
        client.txn(success=[Op.put(b"a/" + key, value) for key, value in pairs[offset : offset + 100]])
    client.put("a0", "outside the prefix")
    assert kvctl("export", "a/", "--relative", "--output", path)[0] == 0
    before = client.get("a0").revision
    status, diff, _ = kvctl("import", path, "--prefix=b/", "--dry-run")
    assert (status, diff.count(b"\n"), client.get("a0").revision) == (0, len(pairs), before)
    assert kvctl("import", path, "--prefix=b/")[0] == 0
    assert contents(client, b"b/") == dict(pairs)
    revision_after_import = client.get("a0").revision
    assert f"0 created, 0 updated, {len(pairs)} unchanged".encode() in kvctl("import", path, "--prefix=b/")[2]
    assert client.get("a0").revision == revision_after_import


def test_any_import_can_be_exported_and_imported_again(store):
    client, kvctl = store
    parts = ["/", "a", " ", "base64:", "\0", "é", '"', "\n", "~", "#", ": ", "\u2028", "k" * 600]
    for seed in range(6):
        rng, source, copy = random.Random(seed), f"from{seed}/", f"to{seed}/"
        names = ["", *("".join(rng.choices(parts, k=rng.randrange(4))) for _ in range(30))]
        pairs = {
            name.encode(): rng.choice([b"", rng.randbytes(9), rng.choice(parts).encode()]) for name in names
        }
        consul_export = [
            {"key": source + key.decode(), "value": base64.b64encode(value).decode()}
            for key, value in pairs.items()
        ]
        assert kvctl("import", "-", stdin=json.dumps(consul_export).encode())[0] == 0
        status, exported, _ = kvctl("export", source, "--relative", "--format", ("json", "yaml")[seed % 2])
        assert (status, kvctl("import", "-", "--prefix", copy, stdin=exported)[0]) == (0, 0), seed
        assert contents(client, copy.encode()) == pairs, seed


@pytest.mark.parametrize(("unit", "limit"), [("keys", 2), ("bytes", 8)])
def test_a_quota_is_checked_before_anything_is_written(store, unit, limit):
    client, kvctl = store
    client.put("q/a", "old value")
    client.quota_set("q/", **{f"{unit}_max": limit})
    oversized_import = b"q/a: 1\nq/b: 2\nq/c: 3\nq/d: 4\nother: 5\n"
    for flags in ["--dry-run"], []:
        status, _, errors = kvctl("import", "-", *flags, stdin=oversized_import)
        assert status == 1 and f"quota on q/: {limit} {unit} allowed".encode() in errors, errors
    assert contents(client, b"") == {b"q/a": b"old value"}
    assert kvctl("import", "-", stdin=b"q/a: 1\nq/b: 2\nother: 5\n")[0] == 0


def test_leased_keys_are_skipped_on_export_and_keep_their_lease_on_import(store):
    client, kvctl = store
    lease = client.lease_grant(600).id
    client.put("k", "old", lease=lease)
    status, output, notice = kvctl("export", "")
    assert (status, output, b"Skipped 1 key with a lease" in notice) == (0, b"{}\n", True)
    assert b'"k": "old"' in kvctl("export", "", "--leased")[1]
    assert kvctl("import", "-", stdin=b"k: new")[0] == 0
    assert [(kv.value, kv.lease) for kv in client.get("k").kvs] == [(b"new", lease)]


def test_a_value_that_is_too_large_is_reported_and_the_rest_is_written(store):
    client, kvctl = store
    file = b'{"big": "%s", "small": "1"}' % (b"x" * 1_700_000)
    status, diff, errors = kvctl("import", "-", "--dry-run", stdin=file)
    assert (status, diff, contents(client, b"")) == (1, b"+ small  1\n", {})
    assert b"Cannot write 1 key" in errors
    status, _, errors = kvctl("import", "-", stdin=file)
    assert (status, b"Did not write 1 key" in errors, contents(client, b"")) == (1, True, {b"small": b"1"})


def test_a_restricted_user_imports_nothing_and_a_failed_export_keeps_the_old_file(store, tmp_path):
    _, kvctl = store
    for words in (
        *(
            "user add root:secret",
            "user grant-role root root",
            "user add u:secret",
            "role add r",
            "user grant-role u r",
        ),
        *(
            "role grant-permission r readwrite --prefix a/",
            "role grant-permission r read --prefix b/",
            "auth enable",
        ),
    ):
        assert kvctl(*words.split())[0] == 0
    status, _, errors = kvctl("--user=u:secret", "import", "-", stdin=b"a/1: x\nb/1: x")
    assert (status, b"may not write 1 key:\n  b/1" in errors) == (1, True)
    assert kvctl("--user=u:secret", "export", "a/")[:2] == (0, b"{}\n")
    path = tmp_path / "keys.json"
    path.write_text("previous")
    assert kvctl("--user=u:secret", "export", "c/", "--output", path)[0] == 1
    assert (path.read_text(), list(tmp_path.iterdir())) == ("previous", [path])


def test_a_terminal_shows_progress_and_a_pipe_gets_only_the_export(store):
    client, _ = store
    client.put("k", "v")
    controller, terminal = pty.openpty()
    command = [*KVCTL, "--endpoints", client.endpoints[0], "export", ""]
    environment = {**clean_environment(), "TERM": "xterm"}
    terminal_output = b""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=terminal, env=environment) as kvctl:
        os.close(terminal)
        with contextlib.suppress(OSError):  # Linux reports a closed terminal as EIO.
            while chunk := os.read(controller, 4096):
                terminal_output += chunk
        os.close(controller)
        output = kvctl.stdout.read()
    assert kvctl.returncode == 0
    assert json.loads(output) == {"k": "v"}
    assert b"exporting" in terminal_output and b"1/1" in terminal_output
