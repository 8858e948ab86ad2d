"""How long each kind of command waits for its first connection."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvstore.cli import run
from kvstore.client import NoLeader, PermissionDenied, Unreachable
from kvstore.client.errors import ConnectionLost
from kvstore.client.recipes.leased import Leased
from kvstore.client.rpc.caller import Caller
from tests.support.programs import run_kvctl

ABSENT = "127.0.0.1:1"
LONG_RUNNING = [
    "watch k",
    "watch -i",
    "lock l",
    "lock l --wait 1h",
    "elect e v",
    "elect -l e",
    "lease keep-alive 1",
    f"make-mirror {ABSENT}",
    f"migrate --from {ABSENT} --follow",
    "log --follow",
    "services watch",
    "top -w json",
]
SHORT = [
    "put k v",
    "lock l --wait 0",
    "lease keep-alive 1 --once",
    "log",
    "top",
    "top --once -w json",
    "compaction 1 --physical",
    "defrag",
    "snapshot save file",
    f"migrate --from {ABSENT}",
]


class StillWaiting(Exception):
    """Ends a command that would wait indefinitely."""


def kvctl(line, **variables):
    return run_kvctl([f"--endpoints={ABSENT}", *line.split()], variables=variables)


@pytest.fixture
def limits_s(monkeypatch, tmp_path):
    """Makes each wait for a server fail immediately, and returns the list of their limits."""
    limits_s = []

    async def reach(caller, limit_s):
        limits_s.append(limit_s)
        raise Unreachable("absent")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Caller, "reach", reach)
    return limits_s


@pytest.mark.parametrize("line", SHORT)
def test_a_short_command_waits_for_the_command_timeout(line, limits_s):
    assert kvctl(line)[0] and kvctl(f"{line} --command-timeout 1m")[0]
    assert limits_s == [5, 60]


@pytest.mark.parametrize("line", LONG_RUNNING)
def test_a_long_running_command_keeps_waiting_and_says_so_once(line, monkeypatch):
    attempts, notices = [], []

    async def reach(caller, limit_s):
        attempts.append(limit_s)
        raise Unreachable("absent") if len(attempts) < 5 else StillWaiting

    monkeypatch.setattr(Caller, "reach", reach)
    monkeypatch.setattr(run, "RECONNECT_PAUSE_S", 0)
    monkeypatch.setattr(run.click, "echo", lambda text, err: notices.append(text))
    with pytest.raises(StillWaiting):
        kvctl(line)
    assert len(notices) == 1 and notices[0].endswith("; retrying")


@pytest.mark.parametrize("line", LONG_RUNNING)
def test_a_long_running_command_obeys_a_given_limit(line, monkeypatch):
    monkeypatch.setattr(run, "NOTICE_AFTER_S", 0.001)
    status, _, err = kvctl(line, ETCDCTL_COMMAND_TIMEOUT="20ms")
    assert status and err.count(b"; retrying") <= 1 and f"Error: cannot reach {ABSENT}".encode() in err


@pytest.mark.parametrize("line", ["lock l --command-timeout 5s", "lock l --wait 5"])
def test_a_limit_is_not_spent_twice_on_waiting_for_a_leader(line, monkeypatch):
    monkeypatch.setattr(Caller, "reach", AsyncMock())
    monkeypatch.setattr(Caller, "read", read := AsyncMock(side_effect=NoLeader("no leader")))
    monkeypatch.setattr(Leased, "acquire", AsyncMock(side_effect=NoLeader("no leader")))
    assert kvctl(line)[0] == 1 and not read.called


@pytest.mark.parametrize(
    "text",
    ["auth: authentication failed, password was given for no password user", "rpc not supported for learner"],
)
def test_a_permanent_error_ends_the_wait(text, monkeypatch):
    monkeypatch.setattr(Caller, "reach", AsyncMock())
    monkeypatch.setattr(Caller, "read", AsyncMock(side_effect=[ConnectionLost(text), StillWaiting]))
    status, _, err = kvctl("lock l")
    assert status == 1 and text.encode() in err


def test_a_lock_does_not_report_an_absent_server_as_a_busy_lock(limits_s):
    status, _, err = kvctl("lock l --wait 0.02")
    assert status == 1 and err.startswith(b"Error: cannot reach")
    assert limits_s == [0.02]


def test_the_wait_for_a_leader_counts_toward_the_wait_for_a_lock(monkeypatch):
    remaining_s, errors = [], [NoLeader("no leader"), PermissionDenied("a proxy rejects this request")]

    async def reach(caller, limit_s):
        await asyncio.sleep(0.05)

    async def read(caller, method, request):
        raise errors.pop(0)

    async def acquire(lock, timeout_s):
        remaining_s.append(timeout_s)
        raise TimeoutError

    monkeypatch.setattr(Caller, "reach", reach)
    monkeypatch.setattr(Caller, "read", read)
    monkeypatch.setattr(run, "RECONNECT_PAUSE_S", 0)
    monkeypatch.setattr(Leased, "acquire", acquire)
    assert kvctl("lock l --wait 600")[0] == 75
    assert not errors and 0 < remaining_s[0] < 599.96


def test_services_wait_has_only_its_own_limit(limits_s):
    status, _, err = kvctl("services wait web --timeout 50ms --command-timeout 1m")
    assert status == 1 and b"no contact with the store" in err
    assert not limits_s
