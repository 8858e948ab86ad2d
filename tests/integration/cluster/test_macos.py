"""A member and the pytest fixture on macOS. On Linux, macos_python.py imitates macOS."""

import os
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from kvstore.client import ClientError
from kvstore.client.sync import Client
from kvstore.testing import running_member

pytestmark = pytest.mark.slow


@pytest.fixture
def syncs(tmp_path, monkeypatch):
    """Makes child processes run as on macOS. Returns the file in which their syncs are recorded."""
    python, syncs = tmp_path / "python", tmp_path / "syncs"
    command = shlex.join([sys.executable, "-P", str(Path(__file__).with_name("macos_python.py"))])
    python.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("SYNCS", str(syncs))
    monkeypatch.setenv("MACOS_PYTHON", str(python))
    monkeypatch.setattr(sys, "executable", str(python))
    return syncs


@pytest.mark.deep
def test_a_member_syncs_every_write_fully_and_recovers_from_a_kill(syncs, tmp_path):
    with running_member(f"--archive-url={(tmp_path / 'archive').as_uri()}", folder=tmp_path) as member:
        [segment] = (tmp_path / "data/member").rglob("*.wal")
        with member.client() as client:
            for number in range(5):
                before = syncs.read_text().count(f"full {segment.stat().st_ino}\n")
                client.put("k", str(number) * 100_000)
                assert syncs.read_text().count(f"full {segment.stat().st_ino}\n") > before
        member.kill()
        member.start()
        with member.client() as client:
            assert client.get("k").kvs[0].value == b"4" * 100_000
        for path, expected in [("metrics", b"\nos_fd_used "), ("writez", b"ok"), ("console", b"<html")]:
            with urllib.request.urlopen(f"http://{member.endpoint}/{path}", timeout=30) as response:
                assert expected in response.read()
        kvctl = [sys.executable, "-m", "kvstore.cli", f"--endpoints={member.endpoint}"]
        subprocess.run([*kvctl, "defrag"], check=True)
        assert "plain" not in syncs.read_text()
        subprocess.run([*kvctl, "snapshot", "save", tmp_path / "snapshot.db"], check=True)
    log = (tmp_path / "log").read_text()
    assert '"error"' not in log and "Traceback" not in log, log


def test_a_write_is_not_acknowledged_if_the_full_sync_fails(syncs, tmp_path):
    with running_member(folder=tmp_path) as member, Client(member.endpoint, timeout_s=2) as client:
        client.put("k", "synced")
        syncs.with_suffix(".fail").touch()
        with pytest.raises(ClientError):
            client.put("k", "not synced")
    assert "Input/output error" in (tmp_path / "log").read_text()


@pytest.mark.deep
def test_the_pytest_fixture_starts(syncs, tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["kvstore.testing.fixtures"]')
    (tmp_path / "test_application.py").write_text(
        "def test_put(kvstore_member):\n"
        "    with kvstore_member.client() as client:\n"
        "        client.put('k', 'v')\n"
        "        assert client.get('k').kvs[0].value == b'v'\n"
    )
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, env=environment, check=True)
    assert "full" in syncs.read_text()
