"""kvctl on systems other than Linux, simulated by changing sys.platform."""

import asyncio
import signal
from types import SimpleNamespace

import pytest

from kvstore.cli import platforms, signals
from tests.support.programs import run_kvctl


@pytest.mark.parametrize(
    ("system", "line", "name"),
    [
        ("darwin", "announce web --address :80 -- true", "announce"),
        ("darwin", "route dns", "route dns"),
        ("win32", "route builtin --help", "route"),
        ("win32", "snapshot restore missing.db", "snapshot restore"),
    ],
)
def test_a_command_that_needs_linux_says_so_in_one_line(monkeypatch, system, line, name):
    monkeypatch.setattr(platforms, "sys", SimpleNamespace(platform=system))
    status, _, err = run_kvctl(line.split())
    assert status == 4 and err.count(b"\n") == 1
    assert err.startswith(f"Error: kvctl {name} requires Linux".encode())
    assert run_kvctl(["version"])[0] == 0


async def test_ctrl_c_sets_the_stop_event_on_windows(monkeypatch):
    monkeypatch.setattr(signals, "sys", SimpleNamespace(platform="win32"))
    before = signal.getsignal(signal.SIGINT)
    async with signals.stopping() as stop:
        signal.raise_signal(signal.SIGINT)
        await asyncio.wait_for(stop.wait(), 10)
    assert stop.received is signal.SIGINT and signal.getsignal(signal.SIGINT) == before
