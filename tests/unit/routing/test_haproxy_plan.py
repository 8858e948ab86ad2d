"""Tests the commands that take HAProxy from its current state to the desired servers, and the runtime API
connection.

A slot (kv1, kv2, ...) is a server that is predefined in HAProxy's configuration and gets an address at run time. The
placeholder is a dummy server that makes requests wait after a reload.
"""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance, State
from kvstore.services.routing.haproxy.plan import (
    IN_USE,
    PLACEHOLDER,
    Server,
    Target,
    UnreadableState,
    parse_state,
    parse_used_connections,
    plan,
    refusal,
    targets,
    unwanted,
)
from kvstore.services.routing.haproxy.runtime_api import ask
from kvstore.services.routing.proxy_updater import ProxyError

HEADER = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_port\n"
A, B = "kv:10.0.0.1:80", "kv:10.0.0.2:80"


def server(name, is_enabled=True, weight=100, is_draining=False, at="", used=0):
    """Returns a Server. `at` is "kv:" plus its address and defaults to its name. `used` counts its connections."""
    return Server(name, is_enabled, weight, is_draining, at or name, used)


def target(name, weight=100):
    return Target(name, name.removeprefix("kv:"), weight)


def draining_target(name):
    return replace(target(name), is_draining=True)


ADD_A, ADD_B = (
    f"add server web/{name} {target(name).address} weight 100; enable server web/{name}" for name in (A, B)
)
REMOVE_A = f"disable server web/{A}; del server web/{A}"
SET_A, ENABLE_A = f"set server web/{A}", f"enable server web/{A}"
# name: (current servers, desired targets, expected commands)
CASES = {
    "nothing to do": ([server(A)], [target(A)], ""),
    "the first server after a reload disables the placeholder": (
        [server(PLACEHOLDER)],
        [target(A)],
        f"{ADD_A}; disable server web/kv:none",
    ),
    "the first server after the placeholder was disabled": ([server(PLACEHOLDER, False)], [target(A)], ADD_A),
    "a replacement is added before the old server is removed": (
        [server(A)],
        [target(B)],
        f"{ADD_B}; {REMOVE_A}",
    ),
    "a server returns before it was deleted": (
        [server(A, False, 7)],
        [target(A)],
        f"{SET_A} weight 100; {ENABLE_A}",
    ),
    "a crash left a server disabled but not deleted": ([server(A, False)], [], f"del server web/{A}"),
    "a server starts draining": ([server(A)], [draining_target(A)], f"{SET_A} state drain"),
    "a server is already draining": ([server(A, True, 100, True)], [draining_target(A)], ""),
    "a server stops draining": ([server(A, True, 100, True)], [target(A)], f"{SET_A} state ready"),
    "a disabled server is not drained": ([server(A, False)], [draining_target(A)], ""),
    "all servers are disabled before any is deleted": (
        [server(A), server(B)],
        [],
        f"disable server web/{A}; disable server web/{B}; del server web/{A}; del server web/{B}",
    ),
}


FREE_SLOT_1, FREE_SLOT_2 = (
    server("kv1", False, 1, at="kv:0.0.0.0:0"),
    server("kv2", False, 1, at="kv:0.0.0.0:0"),
)
ASSIGN_SLOT_1 = "shutdown sessions server web/kv1; set server web/kv1 addr 10.0.0.1 port 80"
DISABLE_SLOT_1, DISABLE_SLOT_2 = "disable server web/kv1", "disable server web/kv2"
SLOT_CASES = {
    "a free slot first gets its address": ([FREE_SLOT_1, FREE_SLOT_2], [target(A)], ASSIGN_SLOT_1),
    "a slot is enabled once it has its address": (
        [server("kv1", False, 1, at=A), FREE_SLOT_2],
        [target(A)],
        "set server web/kv1 weight 100; enable server web/kv1",
    ),
    "an unwanted slot is disabled but not deleted": (
        [server("kv1", at=A), server("kv2", at=B)],
        [target(A)],
        DISABLE_SLOT_2,
    ),
    "servers are added when the slots run out": (
        [FREE_SLOT_1],
        [target(A), target(B)],
        f"{ASSIGN_SLOT_1}; {ADD_B}",
    ),
    "a slot is not reused while connections are in use": (
        [server("kv1", at=A, used=1)],
        [target(B)],
        f"{ADD_B}; {DISABLE_SLOT_1}",
    ),
    "a slot that already has a wanted address keeps it": (
        [server("kv1", False, at=B), server("kv2", False, at="kv:10.0.0.3:80")],
        [target(A), target(B)],
        f"{ASSIGN_SLOT_1.replace('kv1', 'kv2')}; enable server web/kv1",
    ),
    "of two servers with one address, the slot is kept": (
        [server("kv1", at=A), server(A)],
        [target(A)],
        REMOVE_A,
    ),
    "IPv6 without brackets": (
        [FREE_SLOT_1],
        [Target("kv:::1:81", "[::1]:81", 100)],
        ASSIGN_SLOT_1.replace("10.0.0.1 port 80", "::1 port 81"),
    ),
}


@pytest.mark.parametrize(
    ("current", "desired", "expected"), [*CASES.values(), *SLOT_CASES.values()], ids=[*CASES, *SLOT_CASES]
)
def test_plan(current, desired, expected):
    commands = plan("web", {s.name: s for s in current}, {t.name: t for t in desired})
    assert "; ".join(commands) == expected


def test_unusable_slots_are_skipped():
    commands = plan("web", {"kv1": FREE_SLOT_1}, {B: target(B)}, unusable={"kv1"})
    assert "; ".join(commands) == ADD_B


def test_slot_is_released_after_its_last_connection():
    slot = server("kv1", at=A)
    still_in_use = replace(slot, is_enabled=False, used_connections=2)
    for current, expected in [
        (slot, ["kv1"]),
        (still_in_use, ["kv1"]),
        (replace(slot, is_enabled=False), []),
    ]:
        assert unwanted({"kv1": current}, {}) == expected
    assert plan("web", {"kv1": still_in_use}, {}, expired={"kv1"}) == ["shutdown sessions server web/kv1"]


def test_overdue_sessions_are_shut_down_before_deleting():
    commands = plan("web", {A: server(A, False)}, {}, expired={A})
    assert commands == [f"shutdown sessions server web/{A}", f"del server web/{A}"]


def test_server_options_are_added_to_new_servers():
    assert plan("web", {}, {A: target(A)}, options="check inter 1s")[0].endswith(" weight 100 check inter 1s")


def test_server_state_is_parsed_by_column_name():
    rows = f"3 web 1 {A} 10.0.0.1 2 0 100 1 80\n3 web 2 {B} 10.0.0.2 0 1 7 1 80\n3 web 3 static 10.0.0.3 2 0 1 1 80\n"
    assert parse_state(HEADER + rows) == {A: server(A), B: server(B, False, 7)}
    assert parse_state(HEADER) == {}


def test_health_checks_follow_the_instance():
    """`add server … check` leaves the checks disabled, and an agent check can end maintenance mode (HAProxy's runtime
    API reference, "add server"). In srv_check_state and srv_agent_state, bit 2 means configured and bit 4 means
    enabled (include/haproxy/check-t.h)."""
    header = HEADER.replace("srv_port", "srv_port srv_check_state srv_agent_state")
    rows = f"3 web 1 {A} 10.0.0.1 2 0 100 1 80 2 18\n3 web 2 {B} 10.0.0.2 2 0 100 1 80 6 0\n"
    desired = {name: target(name) for name in (A, B)}
    commands = plan("web", parse_state(header + rows), desired)
    assert commands == [f"enable health web/{A}", f"enable agent web/{A}"]
    rows = f"3 web 1 {A} 10.0.0.1 2 0 100 1 80 6 22\n"
    commands = plan("web", parse_state(header + rows), {})
    assert "; ".join(commands) == f"disable agent web/{A}; {REMOVE_A}"


def test_slot_names():
    rows = "".join(f"3 web 1 {name} 10.0.0.1 0 5 1 1 80\n" for name in ("kv1", "kv12", "kvx", "kv", "slot1"))
    assert parse_state(HEADER + rows) == {name: server(name, False, 1, at=A) for name in ("kv1", "kv12")}
    assert list(parse_state(HEADER + rows, "slot")) == ["slot1"]
    # The admin state 4 means `disabled` in the configuration. HAProxy never clears this flag, even if the server is
    # enabled.
    enabled_row = "3 web 1 kv1 10.0.0.1 2 4 1 1 80\n"
    assert parse_state(HEADER + enabled_row)["kv1"].is_enabled


def test_connections_are_read_by_column_name():
    text = "# bkname/svname bkid/svid addr port - used_cur idle_per_thr[2]\nweb/kv1 3/1 1.2.3.4 5 - 2 0 0\n"
    assert parse_used_connections(text) == {"kv1": 2}
    for answer in ("", "Can't find backend.", "# bkname/svname\nweb/kv1"):
        with pytest.raises(UnreadableState):
            parse_used_connections(answer)


@pytest.mark.parametrize(
    "answer", ["", "Can't find backend.", "Permission denied", "1\nnonsense", HEADER + "3 web"]
)
def test_invalid_server_state_is_refused(answer):
    with pytest.raises(UnreadableState):
        parse_state(answer)


def instance(name, address, weight=100):
    return Instance(service="web", id=name, address=address, weight=weight)


def test_instances_with_one_address_share_a_server():
    both = [instance("a", "10.0.0.1:80", 200), instance("b", "10.0.0.1:80")]
    by_name = targets([*both, instance("c", "[::1]:81")])
    assert list(by_name.values()) == [Target(A, "10.0.0.1:80", 256), Target("kv:::1:81", "[::1]:81", 100)]


def test_shared_server_drains_when_all_its_instances_do():
    a = instance("a", "10.0.0.1:80")
    b = replace(a, id="b", weight=50, state=State.DRAINING)
    assert targets([a, b]) == targets([b, a]) == {A: target(A)}
    assert targets([b, replace(b, id="c")]) == {A: Target(A, "10.0.0.1:80", 50, True)}


SET_ADDRESS = "set server web/kv1 addr 10.0.0.1 port 80"
IP_CHANGED, PORT_CHANGED = "IP changed from '0.0.0.0' to '10.0.0.1'", "port changed from '81' to '80'"
BY = "by 'stats socket command'"


@pytest.mark.parametrize(
    ("command", "answer", "expected"),
    [
        ("add server web/x 1.2.3.4:80", "New server registered.\n", None),
        ("del server web/x", "Server deleted.", None),
        ("del server web/x", IN_USE, None),
        ("enable server web/x", "", None),
        ("enable server web/x", "No such\n server.\n", "No such server."),
        ("disable server web/x", IN_USE, IN_USE),
        ("disable server web/x", "No such server.", None),  # another router removed it first
        ("add server web/x 1.2.3.4:80", "Already exists a server with the same name in backend.", None),
        (SET_ADDRESS, f"{IP_CHANGED}, {PORT_CHANGED} {BY}", None),
        (SET_ADDRESS, f"no need to change the addr, {PORT_CHANGED} {BY}", None),
        *(
            (SET_ADDRESS, text, None)
            for text in (f"{IP_CHANGED} {BY}", f"{PORT_CHANGED} {BY}", "nothing changed")
        ),
        (SET_ADDRESS, "Invalid addr format.", "Invalid addr format."),
        ("add server web/x", "Permission denied", "Permission denied (the stats socket needs `level admin`)"),
    ],
)
def test_responses_that_mean_a_command_was_rejected(command, answer, expected):
    assert refusal(command, answer) == expected


async def haproxy_2_4(reader, writer):
    """Acts as HAProxy 2.4, which adds servers only in experimental mode (its management guide, "add server")."""
    is_experimental, terminator = False, "\n"
    with contextlib.closing(writer):
        while (command := (await reader.readline()).decode().strip()) not in ("", "quit"):
            answer = ""
            if command == "prompt":
                terminator = "\n> "
            elif command == "experimental-mode on":
                is_experimental = True
            elif command.startswith("add server "):
                answer = (
                    "New server registered.\n" if is_experimental else "This needs the experimental mode.\n"
                )
            writer.write(f"{answer}{terminator}".encode())


async def test_servers_are_added_in_haproxy_2_4(tmp_path):
    path = str(tmp_path / "h.sock")
    async with await asyncio.start_unix_server(haproxy_2_4, path):
        assert await ask(path, ["add server web/a 10.0.0.1:80", "enable server web/a"]) == [
            "New server registered.",
            "",
        ]


async def test_a_connection_that_ends_early_is_an_error(tmp_path):
    path = str(tmp_path / "h.sock")

    async def close_early(reader, writer):
        await reader.readline()
        writer.write(b"\n> \n> \n> ")
        writer.close()

    async with await asyncio.start_unix_server(close_early, path):
        with pytest.raises(ProxyError, match="before every command had a response"):
            await ask(path, ["show info", "show stat"])
