"""The hourly snapshots of `kvctl up`, with a short period, and the restore of one on a new host."""

import asyncio
import json
import shutil
import stat
from types import SimpleNamespace

import pytest

from kvstore.up.snapshots import __main__ as saver
from tests.support.programs import run_kvctl

FAST = {"_KVSTORE_SNAPSHOT_PERIOD_S": "1"}


def report(host):
    return json.loads(host.kvctl("status", "-wjson")[1])


def latest(host):
    return (report(host)["backup"] or {}).get("path")


def test_a_host_saves_its_changes_and_keeps_its_name_after_a_restore(hosts, tmp_path):
    host = hosts[0].launch(**FAST).ready()
    directory = host.directory / "snapshots"
    host.run("put", "greeting", "hello")
    host.wait(lambda: latest(host))

    def is_skipped():
        files = sorted(directory.glob("*.db"))
        renewed_ns = files[-1].stat().st_mtime_ns
        host.wait(
            lambda: files[-1].stat().st_mtime_ns > renewed_ns or sorted(directory.glob("*.db")) != files
        )
        return sorted(directory.glob("*.db")) == files and files[-1]

    unchanged = host.wait(is_skipped)
    host.run("role", "add", "reader")  # The revision stays the same.
    host.wait(lambda: latest(host) > str(unchanged))
    assert "The latest snapshot is 0 min old" in host.run("status")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (directory, unchanged)] == [0o700, 0o600]

    backup = shutil.copy(latest(host), tmp_path)
    secret = shutil.copy(host.directory / "cluster.secret", tmp_path)
    host.process.stop()
    shutil.rmtree(host.directory)
    flags = [
        f"--dir={host.directory}",
        f"--from={backup}",
        f"--secret-file={secret}",
        f"--address={host.address}",
    ]
    for _ in range(2):  # The operator may have chosen the wrong backup at first.
        status, output, errors = run_kvctl(["host", "recover", *flags])
        assert status == 0 and b"no longer have a member" not in output, errors
    host.launch("--no-snapshots", **FAST).ready()
    assert [line.split(",")[0] for line in host.run("host", "list").splitlines()] == [host.name]
    assert host.run("get", "greeting", "--print-value-only") == "hello\n"
    assert "Hourly snapshots are off" in host.run("status") and not directory.exists()


@pytest.mark.slow
def test_a_chosen_directory_that_fails_is_a_problem(hosts, tmp_path, monkeypatch):
    (directory := tmp_path / "backups").write_text("not a directory")
    host = hosts[0].launch(f"--snapshot-dir={directory}", **FAST).ready()
    host.wait(lambda: "cannot save the hourly snapshot" in " ".join(report(host)["problems"]))
    directory.unlink()
    host.wait(lambda: report(host)["ok"] and latest(host))
    assert latest(host).startswith(f"{directory}/hourly-")

    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=10 << 30, free=1 << 30))
    with pytest.raises(saver.NotSaved, match="has 1024 MiB free, but a snapshot needs 1025 MiB"):
        asyncio.run(saver.save(host.files, str(tmp_path / "full")))
    assert not any((tmp_path / "full").iterdir())


def test_a_snapshot_on_standard_output(hosts, tmp_path):
    host = hosts[0].launch().ready()
    status, output, errors = host.kvctl("snapshot", "save", "-")
    assert (status, errors) == (0, b"")
    (tmp_path / "backup.db").write_bytes(output)
    host.run("snapshot", "status", str(tmp_path / "backup.db"))
    status, output, errors = host.kvctl("snapshot", "save", "--keep=2", "-")
    assert status and not output and b"name a path" in errors
