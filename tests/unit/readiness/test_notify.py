"""The sd_notify messages that a command sends to report readiness, and the messages passed on to systemd."""

import asyncio
import logging
import os
import socket
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from kvstore.services.readiness.checks.check_loop import CheckLoop
from kvstore.services.readiness.checks.health import CheckPolicy
from kvstore.services.readiness.checks.notify import NotifyProbe, NotifyState
from kvstore.services.readiness.service_manager import ServiceManager
from tools.launcher.waiting import until


def state_after(*messages, watchdog_s=0.0):
    state = NotifyState(watchdog_s)
    for at, message in messages:
        state.apply(message, at)
    return state


NOT_YET = "the command has not sent READY=1 to NOTIFY_SOCKET yet (sd_notify)"
RELOADING = b"RELOADING=1\nMONOTONIC_USEC=5"  # in sd_notify(3), a service keeps serving while it reloads


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([], NOT_YET),
        ([b"READY=0"], NOT_YET),
        ([b"STATUS=warming up\nMAINPID=7\nX_OWN=1\n\xff\nREADY=1\n"], ""),
        ([b"READY=1", b"STOPPING=1"], "the command said STOPPING=1"),
        ([b"READY=1", RELOADING], ""),
        ([RELOADING], NOT_YET),
    ],
)
def test_messages_determine_readiness(messages, reason):
    assert state_after(*((1.0, message) for message in messages)).reason(1.0) == reason


def test_late_watchdog_message_makes_the_instance_unready():
    state = state_after((1.0, b"READY=1"), watchdog_s=5.0)
    assert (state.reason(5.9), state.deadline) == ("", 6.0)
    assert state.reason(6.0) == "no WATCHDOG=1 for 5 s"
    state.apply(b"WATCHDOG=1", 7.0)
    assert (state.reason(7.0), state.deadline) == ("", 12.0)
    state.apply(b"WATCHDOG=trigger", 8.0)
    assert (state.reason(8.0), state.deadline) == ("the command said WATCHDOG=trigger", None)
    state.apply(b"WATCHDOG=1", 9.0)
    assert state.reason(9.0) == ""


def test_a_command_may_set_its_own_watchdog():
    state = state_after((1.0, b"READY=1\nWATCHDOG_USEC=500000"))
    assert (state.reason(1.4), state.reason(1.5)) == ("", "no WATCHDOG=1 for 0.5 s")
    state.apply(b"WATCHDOG_USEC=soon", 1.6)
    assert state.watchdog_s == 0.5


def test_watchdog_starts_when_ready():
    assert state_after(watchdog_s=1.0).deadline is None


class CountedState(NotifyState):
    reason_calls = 0

    def reason(self, now):
        self.reason_calls += 1
        return super().reason(now)


async def test_a_missed_watchdog_does_not_cause_a_busy_loop():
    probe = NotifyProbe(watchdog_s=0.01)
    state = probe._state = CountedState(0.01)
    state.apply(b"READY=1", asyncio.get_running_loop().time())
    assert (await probe.ask()).ok
    assert (await probe.ask()).reason == "no WATCHDOG=1 for 0.01 s"
    state.reason_calls = 0
    ask_task = asyncio.create_task(probe.ask())
    for _ in range(100):
        await asyncio.sleep(0)
    ask_task.cancel()
    probe.close()
    assert state.reason_calls == 1, "the probe must wait instead of polling"


async def test_barrier_ends_when_the_messages_before_it_have_taken_effect(caplog):
    """sd_notify_barrier(3): the sender waits until its descriptor is closed."""
    caplog.set_level(logging.INFO)
    read_fd, write_fd = os.pipe()
    with (
        closing(NotifyProbe(watchdog_s=0.0)) as probe,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as command,
    ):
        command.connect(probe.environment["NOTIFY_SOCKET"])
        command.send(b"STATUS=warming up")
        socket.send_fds(command, [b"BARRIER=1"], [write_fd])
        os.close(write_fd)
        assert await asyncio.to_thread(os.read, read_fd, 1) == b""
    os.close(read_fd)
    assert "status: warming up" in caplog.text


async def test_messages_take_effect_immediately_unless_the_instance_is_held():
    """An instance that fails too often is held, which means that it stays failed for a while."""
    changes = []
    probe = NotifyProbe(watchdog_s=0.0)
    policy = CheckPolicy(max_flips=1, hold_s=0.05)
    healthy_siblings = SimpleNamespace(
        until_needed=asyncio.Event().wait, can_replace=lambda _: asyncio.sleep(0, True), close=lambda: None
    )
    checking = CheckLoop(
        probe, policy, healthy_siblings, lambda state, *_: changes.append(state.value), since=time.monotonic()
    )
    task = asyncio.create_task(checking.run())
    expected = []
    with closing(probe), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as command:
        command.connect(probe.environment["NOTIFY_SOCKET"])
        for message, state in 2 * [(b"READY=1", "ready"), (b"STOPPING=1", "failed")]:
            await asyncio.sleep(0.01)
            command.send(message)
            # An instance that begins to flap publishes that condition before it yields to its siblings.
            expected.extend(["ready", state] if len(expected) == 3 else [state])
            await until(lambda: changes == expected, lambda: str(changes))
        command.send(b"READY=1")
        await asyncio.sleep(0.02)
        assert changes == expected, "the instance is held because it flaps"
        await until(lambda: changes == [*expected, "ready"], lambda: str(changes))
        task.cancel()


async def test_lasting_failure_withdraws_a_flapping_instance_without_another_message(monkeypatch):
    monkeypatch.setattr("kvstore.services.readiness.checks.notify.REPORT_INTERVAL_S", 3600.0)
    changes = []
    probe = NotifyProbe(watchdog_s=0.0)
    no_siblings = SimpleNamespace(can_replace=lambda _: asyncio.sleep(0, False), close=lambda: None)
    policy = CheckPolicy(max_flips=1, hold_s=0.05)
    checking = CheckLoop(
        probe, policy, no_siblings, lambda *change: changes.append(change[:2]), since=time.monotonic()
    )
    task = asyncio.create_task(checking.run())
    with closing(probe), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as command:
        command.connect(probe.environment["NOTIFY_SOCKET"])
        for message, state in 2 * [(b"READY=1", "ready"), (b"STOPPING=1", "failed")]:
            command.send(message)
            await until(lambda state=state: changes and changes[-1][0].value == state, lambda: str(changes))
        task.cancel()
    assert changes[-2][1] == "the check is flapping"


@pytest.fixture
def systemd(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound:
        bound.bind(str(tmp_path / "notify"))
        bound.settimeout(5.0)
        yield bound


def test_only_messages_about_the_service_are_forwarded(systemd):
    manager = ServiceManager({"NOTIFY_SOCKET": systemd.getsockname()})
    manager.forward(b"MAINPID=7\nFDSTORE=1")  # systemd does not know this process or its descriptors
    manager.forward(b"RELOADING=1\nMONOTONIC_USEC=5\nMAINPID=7\nX_OWN=1")
    assert systemd.recv(100) == b"RELOADING=1\nMONOTONIC_USEC=5"
    ServiceManager({}).notify(b"READY=1")  # does nothing without NOTIFY_SOCKET


@pytest.mark.parametrize(
    ("variables", "watchdog_s"),
    [
        ({"WATCHDOG_USEC": "500000"}, 0.5),
        ({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": str(os.getpid())}, 0.5),
        ({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "1"}, 0.0),
        ({}, 0.0),
    ],
)
def test_watchdog_variables_apply_only_to_the_named_process(variables, watchdog_s):
    """The watchdog applies if WATCHDOG_PID is unset or is this process's ID (sd_watchdog_enabled(3))."""
    manager = ServiceManager({"NOTIFY_SOCKET": "/s", "PATH": "/bin", **variables})
    assert manager.watchdog_s == watchdog_s
    assert manager.command_environment() == {"NOTIFY_SOCKET": "/s", "PATH": "/bin"}


async def test_watchdog_messages_are_sent_twice_per_interval(systemd):
    """sd_watchdog_enabled(3) recommends a message at half of the watchdog interval."""
    manager = ServiceManager({"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_USEC": "20000"})
    task = asyncio.create_task(manager.keep_alive())
    for _ in range(3):
        assert await asyncio.to_thread(systemd.recv, 100) == b"WATCHDOG=1"
    task.cancel()
