"""Every command that copies, rewinds or prunes keys in bulk treats the system keys in the same way.

The invariant: a command transfers exactly the selected keys that are not system keys, lists the others on stderr, and
fails if that leaves nothing. With the flag, it transfers all selected keys, and so does an export of a prefix that
names system keys.
"""

import asyncio
import json
from dataclasses import dataclass

import pytest

from kvstore import client as aio
from kvstore.cli.commands import mirror as mirror_command
from kvstore.client.sync import Client
from kvstore.hosts.quorum import RESTART_LOCK
from kvstore.hosts.records import CLUSTER_KEY, PRIVATE
from kvstore.migration.live import Migration
from kvstore.services.certificates.records import ROOT as CERTIFICATES_ROOT
from kvstore.testing import running_member
from tests.support.programs import run_kvctl
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

FLAG = "--include-system-keys"
SYSTEM = {CLUSTER_KEY, f"{PRIVATE}ca", f"{CERTIFICATES_ROOT}accounts/ca", f"{RESTART_LOCK}/7"}
KEYS = SYSTEM | {"app/a", "app/kvstore/hosts/a", "/kvstore/hosts0", "/kvstore/services/web/1"}
PREFIXES = ["", "/kvstore/", "/kvstore/hosts", "/kvstore/hosts/", "/kvstore/c", "/kvstore/m", "app/"]


@dataclass
class Store:
    endpoint: str
    client: Client
    archive: str = ""
    archived_revision: int = 0
    """The first revision that has keys. They all have the value "old"."""

    def kvctl(self, *words, stdin=b""):
        status, out, err = run_kvctl([f"--endpoints={self.endpoint}", *map(str, words)], stdin)
        return status, out.decode(), err.decode()

    def fill(self, value, keys=KEYS):
        """Replaces all keys, and returns the revision of the new values."""
        self.client.delete("", prefix=True)
        return self.client.txn(success=[aio.Op.put(key, value) for key in keys]).revision

    def changed(self):
        """Returns the keys that no longer have the value "new"."""
        values = self.client.values("")
        return {key for key in KEYS if values.get(key) != b"new"}


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    """Yields the store that the commands change, which has an archive, and a source to copy from."""
    url = f"file://{tmp_path_factory.mktemp('archive')}"
    with (
        running_member("--archive-url", url) as first,
        running_member() as second,
        first.client() as first_client,
        second.client() as second_client,
    ):
        target = Store(first.endpoint, first_client, url)
        wait_for(lambda: target.kvctl("archive", "verify", url)[0] == 0, "the first base snapshot")
        target.archived_revision = target.fill("old")
        wait_for(lambda: recover(target, None, "app/", ["--dry-run"])[0] == 0, "the archive")
        yield target, Store(second.endpoint, second_client)


@pytest.fixture
def stopping_mirror(stores, monkeypatch):
    """Makes make-mirror stop after it has copied the keys, and then followed one change of each key."""
    _, source = stores

    async def run_until_stopped(mirror, ttl_s):
        async def reach(revision):
            while mirror.next_revision <= revision:
                assert not task.done(), task.exception()
                await asyncio.sleep(0.002)

        task = asyncio.create_task(mirror.run())
        await reach(0)
        await reach(
            source.client.txn(success=[aio.Op.put(key, "later") for key in source.client.values("")]).revision
        )
        task.cancel()
        await asyncio.wait([task])

    monkeypatch.setattr(mirror_command, "_run_until_stopped", run_until_stopped)


def selected(prefix):
    return {key for key in KEYS if key.startswith(prefix)}


# Each tool returns the exit status, stderr, and the keys that it has transferred.


def export(target, source, prefix, flags):
    status, out, err = target.kvctl("export", prefix, "--relative", *flags)
    return status, err, {prefix + key for key in json.loads(out)} if out else set()


def import_(target, source, prefix, flags):
    text = json.dumps({key.removeprefix(prefix): "old" for key in selected(prefix)})
    status, _, err = target.kvctl("import", "-", "--prefix", prefix, *flags, stdin=text.encode())
    return status, err, target.changed()


def undo(target, source, prefix, flags):
    status, _, err = target.kvctl(
        "undo", "--revision", target.fill("new"), "--prefix", prefix, "--yes", *flags
    )
    return status, err, target.changed()


def recover(target, source, prefix, flags):
    words = target.archive, prefix, "--prefix", "--revision", target.archived_revision, "--yes"
    status, _, err = target.kvctl("archive", "recover", *words, *flags)
    return status, err, target.changed()


def recover_empty_state(target, source, prefix, flags):
    words = target.archive, prefix, "--prefix", "--before-revision", target.archived_revision, "--yes"
    status, _, err = target.kvctl("archive", "recover", *words, "--delete-extra", *flags)
    return status, err, target.changed()


def mirror_into(target, source, prefix, flags):
    """Mirrors keys that are system keys only at the destination."""
    source.fill("old", {"copy/" + key.removeprefix(prefix) for key in selected(prefix)})
    renaming = ["--dest-prefix", prefix] if prefix else ["--no-dest-prefix"]
    status, _, err = source.kvctl("make-mirror", target.endpoint, "--prefix", "copy/", *renaming, *flags)
    return status, err, target.changed()


def mirror_out_of(target, source, prefix, flags):
    """Mirrors keys that are system keys only at the source."""
    source.fill("old")
    status, _, err = source.kvctl(
        "make-mirror", target.endpoint, "--prefix", prefix, "--dest-prefix", "copy/", *flags
    )
    return (
        status,
        err,
        {prefix + key.removeprefix("copy/") for key in target.client.values("") if key not in KEYS},
    )


@pytest.mark.usefixtures("stopping_mirror")
@pytest.mark.parametrize(
    "tool", [export, import_, undo, recover, recover_empty_state, mirror_into, mirror_out_of]
)
def test_system_keys_are_transferred_only_with_the_flag(stores, tool):
    target, source = stores
    for prefix in PREFIXES:
        target.fill("new")
        status, err, transferred = tool(target, source, prefix, [])
        skipped = set() if (tool, prefix) == (export, "/kvstore/hosts/") else selected(prefix) & SYSTEM
        expected = selected(prefix) - skipped
        assert (status, transferred) == (0 if expected else 1, expected), (prefix, err)
        assert (FLAG in err) == bool(skipped), (prefix, err)
        assert not expected or all(key in err for key in skipped), (prefix, err)
    for prefix in ("", "/kvstore/hosts/"):
        target.fill("new")
        status, err, transferred = tool(target, source, prefix, [FLAG])
        assert (status, transferred) == (0, selected(prefix)), (prefix, err)


@pytest.mark.parametrize(
    ("source_keys", "flags", "status", "changed"),
    [
        (KEYS, [], 0, KEYS - SYSTEM),
        ({"app/a"}, [], 0, KEYS - SYSTEM),
        (SYSTEM, [], 1, set()),
        ({"app/a", CLUSTER_KEY}, [FLAG], 0, KEYS),
    ],
)
def test_a_migration_neither_copies_nor_deletes_system_keys(
    stores, tmp_path, source_keys, flags, status, changed
):
    target, source = stores
    source.fill("old", source_keys)
    target.fill("new")
    words = "--from", f"http://{source.endpoint}", "--force", "--state", tmp_path / "state"
    actual_status, _, err = target.kvctl("migrate", *words, *flags)
    assert (actual_status, target.changed(), FLAG in err) == (status, changed, not flags), err


@pytest.mark.parametrize(("flags", "changed"), [([], KEYS - SYSTEM), ([FLAG], KEYS)])
def test_a_migration_follows_system_keys_only_with_the_flag(stores, tmp_path, monkeypatch, flags, changed):
    (target, source), follow = stores, Migration._follow

    async def write_and_follow(migration, stop, **options):
        source.fill("later")
        stop.set()
        await follow(migration, stop, **options)

    monkeypatch.setattr(Migration, "_follow", write_and_follow)
    source.fill("new")
    target.fill("new")
    words = "--from", f"http://{source.endpoint}", "--follow", "--force", "--state", tmp_path / "state"
    status, _, err = target.kvctl("migrate", *words, *flags)
    assert (status, target.changed()) == (0, changed), err


def test_a_failed_export_leaves_no_file(stores, tmp_path):
    target, _ = stores
    target.fill("new")
    assert target.kvctl("export", "/kvstore/c", "--output", tmp_path / "keys.json")[0] == 1
    assert not list(tmp_path.iterdir())


def test_the_printed_command_undoes_a_recovery_of_system_keys(stores):
    target, source = stores
    target.fill("new")
    _, err, _ = recover(target, source, "", [FLAG])
    assert target.kvctl(*err.rpartition("kvctl ")[2].split(), "--yes")[0] == 0
    assert not target.changed()
