"""kvctl archive recover, against real members and the archives that they write.

The invariant: after a recovery, each selected key has its archived value and lease, unless the command lists it as
left alone. No other key is written, no concurrent change is lost, a second run creates no revision, and the printed
undo command restores the previous state. tests/compat/conformance/test_pages.py runs docs/how-to/history.md.
"""

import base64
import contextlib
import errno
import json
import os
import random
import signal
import subprocess
import sys
from dataclasses import dataclass

import pytest

from kvstore import client as aio
from kvstore.backup import guarded_writes, recover_keys
from kvstore.cli import review
from kvstore.cli.commands.backup import archive_recover
from kvstore.client.sync import Client
from kvstore.testing import running_member
from kvstore.testing.member import free_port
from tests.support.depth import scaled
from tests.support.programs import run_kvctl
from tools.launcher.programs import clean_environment
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

MAX_REQUEST_BYTES = 100_000
MAX_TXN_OPS = 50
"""Both limits are below the defaults, so that the command has to discover them."""
LIMITS = (f"--max-request-bytes={MAX_REQUEST_BYTES}", f"--max-txn-ops={MAX_TXN_OPS}")
SEEDS_PER_STORE = 12


@dataclass
class Store:
    endpoint: str
    url: str
    client: Client

    def kvctl(self, *words):
        status, out, err = run_kvctl([f"--endpoints={self.endpoint}", *map(str, words)])
        return status, out.decode(), err.decode()

    def recover(self, key, revision, *flags):
        return self.kvctl("archive", "recover", self.url, key, "--revision", revision, *flags)

    def revision(self):
        return self.client.get("any").revision

    def archived_revision(self):
        """Waits until the archive has the current revision, and returns that revision."""
        revision = self.revision()
        wait_for(lambda: "no archived key" in self.recover("none", revision, "--dry-run")[2], "the archive")
        return revision

    def state(self, prefix):
        """Returns the pair (value, lease ID) of each key under the prefix. The lease ID is 0 for a permanent key."""
        return {kv.key: (kv.value, kv.lease) for kv in self.client.get(prefix, prefix=True).kvs}

    def fill(self, prefix, count):
        for start in range(0, count, MAX_TXN_OPS):
            numbers = range(start, min(count, start + MAX_TXN_OPS))
            self.client.txn(success=[aio.Op.put(f"{prefix}{number:03}", "v") for number in numbers])


@contextlib.contextmanager
def running_store(folder, *flags):
    url = f"file://{folder}/archive"
    with running_member("--archive-url", url, *flags) as member, member.client() as client:
        store = Store(member.endpoint, url, client)
        wait_for(lambda: store.kvctl("archive", "verify", url)[0] == 0, "the first base snapshot")
        yield store


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_store(tmp_path_factory.mktemp("recover"), *LIMITS, "--bcrypt-cost=4") as running:
        yield running


@pytest.fixture(scope="module")
def original_revision(store):
    """Returns an archived revision at which lost/ has 300 keys and few/ has three."""
    store.fill("lost/", 300)
    store.fill("few/", 3)
    return store.archived_revision()


@pytest.fixture
def revision_before_loss(store, original_revision):
    """Deletes the keys under lost/ and few/, and returns the archived revision that still has them."""
    store.client.delete("lost/", prefix=True)
    store.client.delete("few/", prefix=True)
    return original_revision


@pytest.fixture
def on_prompt(monkeypatch):
    """Simulates a terminal: runs an action while the command waits for confirmation, and then answers."""

    def install(action, answer=True):
        monkeypatch.setattr(review, "require_terminal", lambda: None)
        monkeypatch.setattr(review.click, "confirm", lambda *_, **__: (action(), answer)[1])

    return install


@pytest.fixture
def no_replay(monkeypatch):
    monkeypatch.setattr(archive_recover, "replayed", lambda *_: pytest.fail("the archive was replayed"))


def undo_arguments(output):
    """Returns the arguments of the printed undo command, as a shell parses them."""
    command = output.partition("To undo the recovery: kvctl ")[2].splitlines()[0]
    parsed = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True)
    return [os.fsdecode(word) for word in parsed.stdout.split(b"\0")[:-1]]


def mutate(client, generator, keys, leases):
    for key in generator.sample(keys, generator.randrange(len(keys) // 2, len(keys))):
        if generator.random() < 0.3:
            client.delete(key)
        else:
            value = generator.choice([b"", b"a", b"a", b"\xff\0\n", generator.randbytes(1) * 40_000])
            client.put(key, value, lease=generator.choice([0, 0, *leases]))


def expected_state(archived_state, live_state, expired_lease, flags):
    """Returns the expected state of the selected keys, according to the table in docs/how-to/history.md."""
    state = {
        key: pair
        for key, pair in live_state.items()
        if key in archived_state or pair[1] or "--delete-extra" not in flags
    }
    for key, (value, lease) in archived_state.items():
        if lease != expired_lease:
            state[key] = (value, lease)
        elif "--make-permanent" in flags and not live_state.get(key, (b"", 0))[1]:
            state[key] = (value, 0)
    return state


@pytest.fixture
def new_store(tmp_path):
    """A store with an empty archive, which keeps the replays short however many seeds run."""
    with running_store(tmp_path, *LIMITS) as running:
        yield running


@pytest.mark.deep
@pytest.mark.parametrize("first_seed", range(0, scaled(SEEDS_PER_STORE), SEEDS_PER_STORE))
def test_generated_recoveries(new_store, first_seed, monkeypatch):
    monkeypatch.setattr(recover_keys, "PAGE_KEYS", 3)
    store, client, cases = new_store, new_store.client, []
    for seed in range(first_seed, first_seed + SEEDS_PER_STORE):
        generator, root = random.Random(seed), b"generated/%d/" % seed
        prefix = root + generator.choice([b"p", b"it's ", b"\xff", "é".encode()])
        parts = [b"", b"\0", b"a", b"\xff", b"k" * 600, b"k" * 2000]
        keys = sorted({prefix + b"".join(generator.choices(parts, k=3)) for _ in range(25)})
        keys += [root, root + b"a", root[:-1] + b"0"]  # neighbors that are not selected
        surviving_lease, expired_lease, new_lease = (client.lease_grant(600).id for _ in range(3))
        mutate(client, generator, keys, [surviving_lease, expired_lease])
        client.put(prefix + b"permanent", "1")
        revision, archived_state = store.revision(), store.state(prefix)
        client.lease_revoke(expired_lease)
        mutate(client, generator, keys, [surviving_lease, new_lease])
        client.delete(prefix + b"permanent")
        flags = [flag for bit, flag in ((1, "--delete-extra"), (2, "--make-permanent")) if seed & bit]
        cases.append((seed, prefix, revision, archived_state, expired_lease, flags))
    client.compact(store.archived_revision())

    for seed, prefix, revision, archived_state, expired_lease, flags in cases:
        scope = b"generated/%d" % seed
        before, live_state, start = store.state(scope), store.state(prefix), store.revision()
        expected = expected_state(archived_state, live_state, expired_lease, flags)
        command = (os.fsdecode(prefix), revision, "--prefix", "-w", "json", *flags)
        dry_status, dry_out, _ = store.recover(*command, "--dry-run", "--yes")
        assert (dry_status, store.revision()) == (0, start), seed

        status, out, err = store.recover(*command, "--yes")
        assert status == 0, (seed, err)
        unselected_pairs = {key: pair for key, pair in before.items() if key not in live_state}
        assert store.state(scope) == unselected_pairs | expected, seed
        plan, result = map(json.loads, out.splitlines())
        assert plan == json.loads(dry_out), seed
        changed_keys = sorted(
            key for key in {*live_state, *expected} if live_state.get(key) != expected.get(key)
        )
        assert [base64.b64decode(change["key"]) for change in plan["changes"]] == changed_keys, seed
        assert {base64.b64decode(key) for key in plan["kept"]} == expected.keys() - archived_state.keys(), (
            seed
        )
        unrecovered_keys = {
            key for key, (value, _) in archived_state.items() if expected.get(key, [None])[0] != value
        }
        assert {base64.b64decode(key) for key in plan["expired"]} == unrecovered_keys, seed
        rewritten_keys = {kv.key for kv in client.get(scope, prefix=True).kvs if kv.mod_revision > start}
        assert rewritten_keys == expected.keys() & changed_keys, seed
        end = store.revision()
        assert (result["written"], result["revisions"]) == (
            len(changed_keys),
            [*range(start + 1, end + 1)],
        ), seed

        assert (store.recover(*command, "--yes")[0], store.revision()) == (0, end), seed
        assert store.kvctl(*undo_arguments(err), "--yes")[0] == 0, seed
        assert store.state(scope) == before, seed


def test_single_key_does_not_select_longer_keys(store):
    store.client.put("one", "1")
    store.client.put("one/more", "2")
    revision = store.archived_revision()
    store.client.delete("one", prefix=True)
    store.client.put("one/new", "3")
    assert store.recover("one", revision, "--yes", "--delete-extra")[:2] == (0, "+ one  1\n")
    assert store.state("one") == {b"one": (b"1", 0), b"one/new": (b"3", 0)}


def test_undo_command_spares_writes_between_the_transactions(store, monkeypatch):
    store.fill("between/", 3 * MAX_TXN_OPS)
    revision = store.archived_revision()
    store.client.delete("between/", prefix=True)
    commit, others = guarded_writes._commit, {}

    async def commit_after_other_write(*arguments):
        key = b"between/other%d" % len(others)
        others[key] = (b"1", 0)
        await arguments[0].put(key, "1")
        return await commit(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(guarded_writes, "_commit", commit_after_other_write)
        status, _, err = store.recover("between/", revision, "--prefix", "--yes")
    assert status == 0, err
    assert store.kvctl(*undo_arguments(err), "--yes")[0] == 0
    assert store.state("between/") == others


def test_concurrent_changes_are_not_overwritten(store, revision_before_loss, on_prompt):
    store.client.put("lost/007", "wrong")
    store.client.put("lost/extra", "wrong")
    concurrent_writes = {
        b"lost/007": (b"theirs", 0),
        b"lost/200": (b"theirs", 0),
        b"lost/extra": (b"theirs", 0),
    }
    on_prompt(lambda: [store.client.put(key, "theirs") for key in concurrent_writes])
    status, _, err = store.recover("lost/", revision_before_loss, "--prefix", "--delete-extra")
    assert status == 1
    assert "Skipped 3 keys because of a concurrent change:\n  lost/007\n  lost/extra\n  lost/200\n" in err
    assert "Wrote 298 of 301 keys" in err
    assert (
        store.state("lost/")
        == {b"lost/%03d" % number: (b"v", 0) for number in range(300)} | concurrent_writes
    )


def test_leases_that_expire_never_leave_permanent_keys(store, on_prompt):
    lease = store.client.lease_grant(600).id
    store.client.put("leased/lock", "holder", lease=lease)
    store.client.put("leased/plain", "1")
    revision = store.archived_revision()
    store.client.delete("leased/", prefix=True)
    on_prompt(lambda: store.client.lease_revoke(lease))
    status, out, err = store.recover("leased/", revision, "--prefix")
    assert (status, out) == (1, f"+ leased/lock  holder  (lease {lease:x})\n+ leased/plain  1\n")
    assert "Skipped 1 key because the lease has just expired:\n  leased/lock\n" in err
    status, _, err = store.recover("leased/lock", revision, "--yes")
    assert status == 1
    assert "--make-permanent" in err
    assert store.state("leased/") == {b"leased/plain": (b"1", 0)}


def test_key_that_is_too_large_to_guard_is_reported(store):
    store.client.put(b"large/" + b"k" * (MAX_REQUEST_BYTES * 2 // 3), "1")
    store.client.put("large/value", b"v" * (MAX_REQUEST_BYTES - 200))
    revision = store.archived_revision()
    store.client.delete("large/", prefix=True)
    status, out, err = store.recover("large/", revision, "--prefix", "--yes")
    assert status == 1
    assert "Skipped 1 key because a guarded write would exceed --max-request-bytes" in err
    assert list(store.state("large/")) == [b"large/value"]
    assert f"({MAX_REQUEST_BYTES - 200} bytes, SHA-256 " in out
    assert len(out + err) < 5000


@pytest.mark.parametrize("fault", ["SIGINT", "SIGTERM", "lost response"])
def test_second_run_finishes_an_interrupted_recovery(store, revision_before_loss, monkeypatch, fault):
    txn, commits = aio.Client.txn, []

    async def failing_txn(client, *arguments, **keywords):
        result = await txn(client, *arguments, **keywords)
        commits.extend([result] * result.succeeded)
        if len(commits) == 2:
            if fault == "lost response":
                raise aio.OutcomeUnknown("connection lost")
            signal.raise_signal(signal.Signals[fault])
        return result

    with monkeypatch.context() as patch:
        patch.setattr(aio.Client, "txn", failing_txn)
        status, out, err = store.recover("lost/", revision_before_loss, "--prefix", "--yes", "-w", "json")
    result, present_count = json.loads(out.splitlines()[1]), len(store.state("lost/"))
    assert status == {"SIGINT": 130, "SIGTERM": 143, "lost response": 1}[fault]
    assert 0 < result["written"] + result["unknown"] == present_count < 300
    assert bool(result["unknown"]) == ("may have been committed" in err) == (fault == "lost response")
    status, _, err = store.recover("lost/", revision_before_loss, "--prefix", "--yes")
    assert (status, len(store.state("lost/"))) == (0, 300)
    assert f"Wrote {300 - present_count} of {300 - present_count} keys" in err


def test_quotas(store, revision_before_loss):
    try:
        store.kvctl("quota", "set", "lost/", "--keys", 100)
        status, _, err = store.recover("lost/", revision_before_loss, "--prefix", "--yes")
        assert status == 1
        assert f"Wrote {len(store.state('lost/'))} of 300 keys" in err
        assert "kvctl quota set" in err

        # The extra keys sort last and fill the quota, so they have to be deleted first.
        store.client.delete("lost/", prefix=True)
        store.kvctl("quota", "set", "lost/", "--keys", 300)
        store.fill("lost/extra", 300)
        status, _, err = store.recover("lost/", revision_before_loss, "--prefix", "--yes", "--delete-extra")
        assert status == 0, err
    finally:
        store.kvctl("quota", "remove", "lost/")
    assert list(store.state("lost/")) == [b"lost/%03d" % number for number in range(300)]


def test_rate_quota_only_slows_the_recovery(store, revision_before_loss):
    assert store.kvctl("quota", "set", "few/", "--qps", 2)[0] == 0
    status, _, err = store.recover("few/", revision_before_loss, "--prefix", "--yes")
    store.kvctl("quota", "remove", "few/")
    assert (status, len(store.state("few/"))) == (0, 3), err


def test_full_database(tmp_path):
    with running_store(tmp_path, "--quota-backend-bytes=1000000") as store:
        store.client.put("key", "1")
        revision = store.archived_revision()
        store.client.delete("key")
        with pytest.raises(aio.NoSpace):
            for _ in range(100):
                store.client.put("filler", b"x" * 100_000)
        status, _, err = store.recover("key", revision, "--yes")
        assert status == 1
        assert "Wrote 0 of 1 key." in err
        assert "database space exceeded: free space first" in err


def test_user_with_permissions_on_one_prefix(store, request):
    lease = store.client.lease_grant(600).id
    store.client.put("team/key", "1", lease=lease)
    store.client.put("readable/key", "1")
    shared_lease = store.client.lease_grant(600).id
    store.client.put("team/shared", "1", lease=shared_lease)
    store.client.put("other/shared", "1", lease=shared_lease)
    revision = store.archived_revision()
    store.client.delete("team/", prefix=True)
    for command in (
        *("user add root:secret", "user grant-role root root", "user add ada:secret", "role add team"),
        "role grant-permission team readwrite team/ --prefix",
        "role grant-permission team read readable/ --prefix",
        *("user grant-role ada team", "auth enable"),
    ):
        assert store.kvctl(*command.split())[0] == 0
    request.addfinalizer(lambda: store.kvctl("auth", "disable", "--user=root:secret"))
    user = "--user=ada:secret"

    plan = json.loads(store.recover("team/", revision, "--prefix", "--dry-run", "-w", "json", user)[1])
    assert (len(plan["changes"]), plan["denied"]) == (1, [base64.b64encode(b"team/shared").decode()])
    status, _, err = store.recover("team/", revision, "--prefix", "--yes", user)
    assert (
        status == 0 and "may not write:\n  team/shared\n1 to create, 0 to update, 0 to delete, 0 unch" in err
    )
    status, _, err = store.recover("team/", revision, "--prefix", "--yes", user)
    assert status == 1 and "no key can be recovered" in err
    assert store.kvctl("del", "team/key", user)[1] == "1\n"
    deleted = json.loads(store.kvctl("get", "team/key", "-w", "json", user)[1])["header"]["revision"]
    assert store.kvctl("undo", "--revision", deleted, "--prefix", "team/", "--yes", user)[0] == 0
    assert store.recover("readable/", revision, "--prefix", "--dry-run", user)[0] == 0
    request.getfixturevalue("no_replay")
    for key, flag, needed in (("readable/", "--yes", "read and write"), ("other/", "--dry-run", "read")):
        status, out, err = store.recover(key, revision, "--prefix", flag, user)
        assert (status, out) == (1, "")
        assert f"needs {needed} permission on the prefix {key}" in err


def test_failures_before_the_replay(store, no_replay):
    status, _, err = store.recover("key", 1)
    assert (status, "pass --yes" in err) == (1, True)
    assert store.recover("", 1, "--yes")[0] == 128
    assert store.recover("key", 1, "--yes", "-w", "table")[0] == 4
    assert "does not exist" in store.recover("key", 1, "--yes", "--temp-dir", "/no/such/directory")[2]
    unreachable_store = Store(f"127.0.0.1:{free_port()}", store.url, None)
    status, _, err = unreachable_store.recover("key", 1, "--yes", "--command-timeout=100ms")
    assert (status, "cannot reach" in err) == (1, True)


def test_no_match_is_an_error(store, revision_before_loss):
    for key, flags, hint in (("few/", (), "pass --prefix"), ("typo/", ("--prefix",), "an earlier state")):
        status, out, err = store.recover(key, revision_before_loss, "--yes", *flags)
        assert (status, out) == (1, "")
        assert hint in err
    status, _, err = store.recover("few/", revision_before_loss + 1_000_000, "--prefix", "--yes")
    assert (status, err.startswith("Error: ")) == (1, True)


def test_empty_prefix_selects_all_keys(store, revision_before_loss):
    revision = store.revision()
    status, out, _ = store.recover("", revision_before_loss, "--prefix", "--dry-run")
    assert status == 0
    assert {"+ few/000  v", "+ lost/299  v"} <= set(out.splitlines())
    assert store.revision() == revision


def test_declining_writes_nothing_and_leaves_no_temporary_files(
    store, revision_before_loss, on_prompt, tmp_path
):
    during_prompt = []
    on_prompt(lambda: during_prompt.append(os.listdir(tmp_path)), answer=False)
    status, _, err = store.recover("few/", revision_before_loss, "--prefix", "--temp-dir", tmp_path)
    assert (status, during_prompt, store.state("few/")) == (1, [[]], {})
    assert "canceled" in err


def test_sigterm_removes_the_temporary_copy(store, revision_before_loss, monkeypatch, tmp_path):
    def raise_sigterm(*_, **__):
        assert os.listdir(tmp_path)
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(archive_recover, "archived_pairs", raise_sigterm)
    assert store.recover("few/", revision_before_loss, "--prefix", "--yes", "--temp-dir", tmp_path)[0] == 143
    assert os.listdir(tmp_path) == []


def test_full_temporary_directory(store, revision_before_loss, monkeypatch):
    def raise_disk_full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(archive_recover, "replayed", raise_disk_full)
    status, _, err = store.recover("few/", revision_before_loss, "--prefix", "--yes")
    assert (status, "choose another directory with --temp-dir" in err) == (1, True)


def test_closed_pipe_writes_nothing(store, revision_before_loss):
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "kvstore.cli", f"--endpoints={store.endpoint}", "archive", "recover"]
    command += [store.url, "few/", "--prefix", f"--revision={revision_before_loss}", "--yes"]
    with open(writer, "wb") as closed_pipe:
        result = subprocess.run(
            command,
            stdout=closed_pipe,
            stderr=subprocess.PIPE,
            text=True,
            env=clean_environment(),
            check=False,
        )
    assert (result.returncode, store.state("few/")) == (1, {})
    assert result.stderr.splitlines()[-1].startswith("Nothing was written")
