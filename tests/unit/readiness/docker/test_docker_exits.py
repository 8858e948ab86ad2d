"""Tests that the log and the status say why a container has exited, and that a planned stop is no warning."""

import logging

import pytest

from kvstore.catalog.routes import RouteTable
from kvstore.services.readiness.docker.habits import PODMAN
from tests.support.fixtures.docker import document, labelled
from tests.support.fixtures.docker_engine import PodmanEngine
from tests.support.fixtures.docker_host import DockerHost

ID = "a" * 64
OUT_OF_MEMORY = "exited with status 137 (SIGKILL) after it ran out of memory"


@pytest.fixture
def logged(caplog):
    """A function that returns the level and the text of each log line."""
    caplog.set_level(logging.INFO, "kvstore")
    return lambda: [(record.levelname, record.message) for record in caplog.records]


def line(level, text):
    return level, f"container a {text} (site a.example)"


def serving(*, is_podman=False, has_rm=False):
    host, container = DockerHost(), document(**labelled(route="a.example"))
    if is_podman:
        host.engine, host.containers.site.habits = PodmanEngine(), PODMAN
    container["HostConfig"]["AutoRemove"] = has_rm
    host.engine.start(container)
    assert host.settle()
    return host


@pytest.mark.parametrize("sequel", ["nothing", "restarting", "restarted", "removed"])
@pytest.mark.parametrize(
    ("has_oom", "status", "text"),
    [
        (False, 3, "exited with status 3"),
        (False, 137, "exited with status 137 (SIGKILL)"),
        (False, 139, "exited with status 139 (SIGSEGV)"),
        (True, 137, OUT_OF_MEMORY),
        (True, 1, "exited with status 1 after one of its processes ran out of memory"),
    ],
)
def test_a_crash_is_one_warning_and_the_status_agrees(logged, sequel, has_oom, status, text):
    host = serving(has_rm=sequel == "removed")
    if has_oom:
        host.engine.send("oom", "a")
    host.engine.exit("a", status, restarts=sequel.startswith("restart"))
    if sequel == "restarted":
        host.engine.start_again("a")
    elif sequel == "removed":
        host.engine.remove("a")
    report = host.status(RouteTable(), host.settle())
    assert logged() == [line("WARNING", text)]
    assert (f"it {text}" in str(report)) == (sequel != "restarted")


def test_each_exit_of_a_restart_loop_has_its_own_cause(logged):
    host = serving()
    host.engine.send("oom", "a")
    for _ in range(3):
        host.engine.exit("a", 137, restarts=True)
        host.engine.start_again("a")
    host.settle()
    killed = line("WARNING", "exited with status 137 (SIGKILL)")
    assert logged() == [line("WARNING", OUT_OF_MEMORY), killed, killed]


def test_a_container_that_survives_an_oom_kill_is_served_and_stops_without_a_warning(logged):
    host = serving()
    host.engine.send("oom", "a")
    assert host.containers.apply_event(host.engine.events[-1]) == []
    assert host.settle() and logged() == []
    host.engine.remove("a")
    host.settle()
    assert logged() == [line("INFO", "was stopped, and exited with status 137 (SIGKILL)")]


@pytest.mark.parametrize("is_podman", [False, True])
@pytest.mark.parametrize("status", [0, 1, 137, 143])
@pytest.mark.parametrize("sequel", ["describe", "start_again", "remove"])
def test_a_planned_stop_is_no_warning(logged, is_podman, status, sequel):
    host = serving(is_podman=is_podman)
    host.engine.stop("a", status)
    getattr(host.engine, sequel)("a")
    host.settle()
    [(level, text)] = logged()
    assert level == "INFO" and f"exited with status {status}" in text


def test_podman_reports_an_oom_kill_only_in_the_description(logged):
    host = serving(is_podman=True)
    host.engine.containers["a"]["State"]["OOMKilled"] = True
    host.engine.exit("a", 137)
    host.settle()
    assert logged() == [line("WARNING", OUT_OF_MEMORY)]


@pytest.mark.parametrize("is_podman", [False, True])
@pytest.mark.parametrize("status", [3, 137])
@pytest.mark.parametrize("restarts_announcer", [False, True])
def test_the_run_after_an_oom_kill_is_not_blamed_on_memory(logged, is_podman, status, restarts_announcer):
    host = serving(is_podman=is_podman)
    state = host.engine.containers["a"]["State"]
    state["OOMKilled"] = True
    host.engine.exit("a", 137, restarts=True)
    host.settle()
    host.engine.start_again("a")
    if restarts_announcer:
        host.restart_announcer()
    assert host.settle()
    state["OOMKilled"] = is_podman  # Docker 20.10 clears the flag at the next exit, and Podman never does.
    host.engine.exit("a", status)
    assert "memory" not in str(host.status(RouteTable(), host.settle()))
    assert ["memory" in text for _, text in logged()] == [True, False]
    host.restart_announcer()
    assert "memory" not in str(host.status(RouteTable(), host.settle()))


def test_podman_reports_an_oom_kill_that_precedes_the_first_inspection(logged):
    host = serving(is_podman=True)
    host.engine.start(document("b", id="b"))
    host.engine.containers["b"]["State"]["OOMKilled"] = True
    host.engine.exit("b", 137)
    host.settle()
    assert ["memory" in text for _, text in logged()] == [True]


def test_docker_reports_a_second_oom_kill_even_if_its_event_is_lost(logged):
    host = serving()
    host.engine.containers["a"]["State"]["OOMKilled"] = True
    for _ in range(2):
        host.engine.exit("a", 137, restarts=True)
        host.settle()
        host.engine.start_again("a")
        host.settle()
    assert logged() == [line("WARNING", OUT_OF_MEMORY)] * 2


def test_the_withdrawal_does_not_wait_for_the_inspection_and_the_log_survives_its_failure(logged):
    host = serving()
    host.engine.exit("a", 3)
    host.containers.apply_event(host.engine.events[-1])
    assert host.containers.advance(0) and host.plans() == {}
    host.containers.doubt(host.containers.records[ID], lambda _: True)
    host.plans()
    assert logged() == [line("WARNING", "exited with status 3")]


def test_an_earlier_exit_is_not_logged_again_but_the_status_has_its_cause(logged):
    host = serving()
    host.engine.containers["a"]["State"]["OOMKilled"] = True
    host.engine.exit("a", 137, restarts=True)
    host.restart_announcer()
    assert OUT_OF_MEMORY in str(host.status(RouteTable(), host.settle())) and logged() == []


def test_the_exit_of_a_one_off_container_is_not_logged(logged):
    host = DockerHost()
    host.engine.start(document(labels={"kvstore.service": "a", "com.docker.compose.oneoff": "True"}))
    host.engine.exit("a", 1)
    host.settle()
    assert logged() == []
