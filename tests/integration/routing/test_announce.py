"""`kvctl announce` with a real store: stored fields, signal handling, and conflicts between instance names."""

import asyncio
import logging
import signal
from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance, State, encode, prefix
from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.readiness.leased import LeaseRegistration
from kvstore.services.readiness.terms import Terms
from tests.support.routing.announcements import stored, until_stored
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until


@pytest.mark.slow
async def test_stored_instance_has_the_given_fields(env):
    port = free_ports(1)[0]
    options = ["--weight=7", "--zone=z1", "--tag=blue", "--tag=fast", "--protocol=h2c", "--check=none"]
    announcer = await env.kvctl("a", "announce", env.service, f"--address=:{port}", *options)
    await announcer.wait_line("announced ")
    (instance,) = (await stored(env)).values()
    assert instance.id == instance.address == f"127.0.0.1:{port}"  # the store is reached over loopback
    assert (instance.weight, instance.zone, instance.tags, instance.protocol) == (
        7,
        "z1",
        ("blue", "fast"),
        "h2c",
    )
    assert instance.since_ms > 1_700_000_000_000
    assert await announcer.stop() == 0
    assert await stored(env) == {}


async def announced_script(env, script, *options):
    """Announces a shell script that runs until one of its signal handlers exits, and returns the announcer."""
    words = ["announce", env.service, "--address=:1", "--check=none", *options, "--", "sh", "-c"]
    announcer = await env.kvctl("a", *words, f"{script}; echo running; while :; do sleep 0.01; done")
    await announcer.wait_line("^running")
    await announcer.wait_line("announced ")
    return announcer


@pytest.mark.slow
@pytest.mark.parametrize("name", ["TERM", "QUIT", "WINCH"])
async def test_signal_withdraws_the_instance_before_the_command_stops(env, name):
    """`docker stop` sends SIGTERM to Traefik's image, SIGQUIT to nginx's, and SIGWINCH to Apache's."""
    announcer = await announced_script(env, f"trap 'echo stopping; exit 3' {name}")
    announcer.signal(signal.Signals[f"SIG{name}"])
    assert await announcer.wait_exit() == 3
    events = [line for line in announcer.lines if line.endswith("withdrawn") or line == "stopping"]
    assert events[0].endswith("withdrawn")
    assert events[1] == "stopping"


@pytest.mark.slow
async def test_command_that_survives_sigquit_is_announced_again(env):
    """A JVM prints a thread dump on SIGQUIT and keeps running, so the announcer must not follow SIGQUIT with
    SIGKILL."""
    script = "trap 'echo threads' QUIT; trap 'exit 3' TERM"
    announcer = await announced_script(env, script, "--stop-timeout=200ms")
    line_count = len(announcer.lines)
    announcer.signal(signal.SIGQUIT)
    await announcer.wait_line("^threads")
    await announcer.wait_line(
        "the command is still running after SIGQUIT: announcing it again; use --stop-signal TERM"
    )
    await announcer.wait_line("announced ", start=line_count)
    assert await announcer.stop() == 3


@pytest.mark.slow
async def test_other_signals_are_only_forwarded(env):
    script = "trap 'echo got HUP' HUP; trap 'echo got QUIT' QUIT; trap 'echo got INT; exit 0' INT"
    announcer = await announced_script(env, script, "--stop-signal=INT")
    for name in ("HUP", "QUIT"):
        announcer.signal(signal.Signals[f"SIG{name}"])
        await announcer.wait_line(f"^got {name}")
    assert not any("withdrawing" in line for line in announcer.lines)
    announcer.signal(signal.SIGTERM)
    await announcer.wait_line("^got INT")
    assert await announcer.wait_exit() == 0


@pytest.mark.slow
async def test_instance_whose_key_was_deleted_by_hand_is_announced_again(env):
    await env.announce("a", "--ttl=1s")
    async with Client(env.endpoint) as client:
        await client.delete(prefix(env.service), prefix=True)
    await until_stored(env, "a")


FAST_CHECK_FLAGS = ("--interval=20ms", "--fall=1")


async def until_state(env, state):
    async def has_state():
        return [instance.state.value for instance in (await stored(env)).values()] == [state]

    await until(has_state, f"the state {state}")


@pytest.mark.slow
async def test_instance_that_is_not_ready_is_shown_with_the_reason(env, tmp_path):
    marker = tmp_path / "ready"
    words = ["announce", env.service, "--address=:1", f"--check=file:{marker}", *FAST_CHECK_FLAGS]
    announcer = await env.kvctl("a", *words)
    hidden_announcer = await env.kvctl("b", *words, "--id=b", "--show-unready=false")
    await until_state(env, "starting")
    marker.touch()
    await until_stored(env, "127.0.0.1:1", "b")
    marker.unlink()
    await until_state(env, "failed")
    list_command = await env.kvctl("services", "services", "list", env.service)
    await list_command.wait_line(f"failed .* there is no file {marker}")
    assert await announcer.stop() == await hidden_announcer.stop() == 0
    assert await stored(env) == {}


@pytest.mark.slow
async def test_ready_instance_takes_the_name_of_one_that_is_not(env, tmp_path):
    """An example is a database and its replica that share a name, and whose check passes only on the primary."""
    markers = [tmp_path / "first", tmp_path / "second"]
    for number, marker in enumerate(markers, start=1):
        words = ["announce", env.service, "--id=a", f"--address=10.0.0.{number}:80", f"--check=file:{marker}"]
        await env.kvctl(marker.name, *words, *FAST_CHECK_FLAGS)

    async def until_served_by(number):
        async def is_only_ready():
            return [instance.address for instance in (await stored(env)).values() if instance.is_ready] == [
                f"10.0.0.{number}:80"
            ]

        await until(is_only_ready, f"{number} is ready")

    await until_state(env, "starting")
    for _ in range(2):
        for number, marker in enumerate(markers, start=1):
            marker.touch()
            await until_served_by(number)
            marker.unlink()


@pytest.mark.slow
async def test_name_of_another_hosts_instance_is_refused(env):
    """The two announcers stand for different hosts, because their addresses differ."""
    first = await env.kvctl(
        "first", "announce", env.service, "--id=a", "--address=10.0.0.7:80", "--check=none"
    )
    await first.wait_line("announced ")
    words = ["announce", env.service, "--id=a", "--address=10.0.0.8:80", "--check=none"]
    second = await env.kvctl("second", *words)
    host = (await stored(env))["a"].host
    assert host != ""
    await second.wait_line(
        f"warning: {env.service}/a is announced already by another announcer of host {host}, at 10.0.0.7:80: "
        "give this one another --id, stop the other, or take it with --take-over"
    )
    assert (await stored(env))["a"].address == "10.0.0.7:80"
    assert await first.stop() == 0
    await second.wait_line("announced ")
    await second.wait_line("the name is free after")
    assert [instance.address for instance in (await stored(env)).values()] == ["10.0.0.8:80"]


@pytest.mark.slow
async def test_instance_name_can_be_taken_over(env, store):
    words = ["announce", env.service, "--id=a", "--check=none", "--ttl=1s", "--take-over"]
    first = await env.kvctl("first", *words, "--address=10.0.0.7:80")
    await first.wait_line("announced ")
    second = await env.kvctl("second", *words, "--address=10.0.0.8:80")
    await second.wait_line("announced ")
    if store.is_kvstore:  # etcd cannot notify the first announcer
        await first.wait_line("the lease is lost; announcing again")
        await first.wait_line("is announced already by another announcer")
    assert await first.stop() == 0
    assert [instance.address for instance in (await stored(env)).values()] == ["10.0.0.8:80"]


@pytest.mark.slow
async def test_key_that_was_put_by_hand_is_taken_or_reported(env, store):
    """kvstore lets an announcer take over a key without a lease. On etcd, kvctl reports that the key exists, and
    waits."""
    instance = Instance(service=env.service, id="a", address="10.0.0.9:80")
    async with Client(env.endpoint) as client:
        await client.put(instance.key, encode(instance))
    announcer = await env.kvctl("a", "announce", env.service, "--id=a", "--address=:1", "--check=none")
    if not store.is_kvstore:
        await announcer.wait_line("is announced already by another announcer, at 10.0.0.9:80")
        async with Client(env.endpoint) as client:
            await client.delete(instance.key)
    await announcer.wait_line("announced ")


@pytest.mark.parametrize("leaving", [0, 1])
async def test_workers_of_one_server_are_one_instance(env, leaving, caplog):
    """The instance stays announced when either of the two workers exits."""
    workers = [announce(env.service, port=80, endpoints=env.endpoint, ttl_s=60, wait_s=50) for _ in range(2)]
    async with asyncio.timeout(40):  # the second worker must not wait for the name to become free
        for worker in workers:
            await worker.__aenter__()
    assert list(await stored(env)) == ["127.0.0.1:80"]
    await workers.pop(leaving).__aexit__(None, None, None)
    await until_stored(env, "127.0.0.1:80")
    await workers.pop().__aexit__(None, None, None)
    assert await stored(env) == {}
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_with_a_lease_each_change_of_state_takes_one_transaction(env, monkeypatch):
    instance, results = Instance(env.service, "a", "127.0.0.1:1"), []
    async with Client(env.endpoint) as client:

        async def txn(*arguments, original=client.txn):
            results.append(await original(*arguments))
            return results[-1]

        async def connected(endpoint):
            pass

        monkeypatch.setattr(client, "txn", txn)
        terms = Terms(2000, 500, False, connected, lambda lease_id, instance: None, lambda: None)
        registration = LeaseRegistration(client, terms)
        registration_task = asyncio.create_task(registration.run())
        for state in (State.STARTING, State.READY, State.FAILED, State.READY):
            registration.want(desired_instance := replace(instance, state=state))
            await until(
                lambda desired_instance=desired_instance: registration.announced == desired_instance,
                f"the state {state}",
            )
        registration_task.cancel()
        await asyncio.wait([registration_task])
    assert [result.succeeded for result in results] == [True] * 4
