"""If the plaintext path accepts a command line, the full parser reads that line in the same way, and both print the
same result.
"""

import contextlib
import os
import random
import re
from dataclasses import replace
from unittest import mock

import click
import pytest

from kvstore.cli.main import main
from kvstore.cli.options import Command, Settings
from kvstore.cli.plaintext import commands as quick
from kvstore.cli.text import parse_int
from kvstore.client.endpoints import parse_endpoints
from kvstore.testing import running_member
from tests.support.depth import scaled
from tests.support.programs import run_kvctl

ENDPOINTS = (
    *("h", "h:1", "http://h.test:2379", "10.0.0.1:65535", "a-b:80"),
    *(
        "",
        " ",
        "h:",
        ":1",
        "h:0",
        "h:65536",
        "h:67915",
        "h:+1",
        "h:1:2",
        "h:٣",
        "hé:1",
        " h:1",
        "h:1,",
        "h:1,i:2",
    ),
    *(
        "HTTP://h:1",
        "https://h:1",
        "http://h:1/path",
        "http://",
        "[::1]:1",
        "unix:x",
        "unix://x",
        "-h",
        "--hex",
    ),
)
ARGUMENTS = (
    "k",
    "k",
    "v",
    "7",
    "1f",
    "",
    " ",
    "a=b",
    "é",
    "\udcff",
    "get",
    "health",
    "-",
    "-1",
    "--",
    "--hex",
)
NUMBERS = (
    "0",
    "60",
    "007",
    "+5",
    "1_0",
    "٣",
    "7fffffffffffffff",
    "8000000000000000",
    str(2**63),
    str(2**64 + 5),
)
FLAGS = (
    *(["--prefix"], ["--keys-only"], ["--print-value-only"], ["--once"], ["--prefix=false"], ["--help"]),
    *(
        ["-w", "json"],
        ["--write-out", "json"],
        ["--write-out=json"],
        ["-w=json"],
        ["-wjson"],
        ["-w", "table"],
    ),
    *(["-w"], ["-w", ""], ["--endpoints"]),
)
VARIABLES = (
    "KVCTL_ENDPOINTS",
    "ETCDCTL_ENDPOINTS",
    "ETCDCTL_API",
    "KVCTL_USER",
    "ETCDCTL_WRITE_OUT",
    "KVCTL_HEX",
)


def command_line(rng, endpoints=ENDPOINTS):
    """Returns a command that the fast path knows, with a few random additions in random places."""
    name = rng.choice(list(quick.COMMANDS))
    allowed, count, _ = quick.COMMANDS[name]
    groups = [[word] for word in (name.split() if rng.random() < 0.95 else [name])]
    pool = NUMBERS if name.startswith("lease") else ARGUMENTS
    groups += [[rng.choice(pool)] for _ in range(max(0, count + rng.choice((0, 0, 0, 0, 0, 1, -1))))]
    extras = [[switch] for switch in sorted(allowed) if rng.random() < 0.3]
    extras += rng.choices(FLAGS, k=rng.choice((0, 0, 1)))
    for endpoint in rng.choices(endpoints, k=rng.choice((0, 1, 1, 2)) if endpoints else 0):
        extras.append(rng.choice((["--endpoints", endpoint], [f"--endpoints={endpoint}"])))
    for extra in extras:
        groups.insert(rng.choice((len(groups), rng.randint(0, len(groups)))), extra)
    return [word for group in groups for word in group]


def fully_parsed(words, environment):
    """Returns the context of the command that the full parser would run, or None if it rejects the words."""
    contexts = []
    with (
        mock.patch.object(Command, "invoke", lambda self, context: contexts.append(context)),
        mock.patch.dict(os.environ, environment, clear=True),
    ):
        main(words)
    return contexts[0] if contexts else None


def test_both_parsers_read_the_same_command():
    rng, accepted = random.Random(1), 0
    for _ in range(scaled(4000)):
        words = command_line(rng)
        environment = {
            name: rng.choice(ENDPOINTS) for name in rng.sample(VARIABLES, rng.choice((0, 0, 0, 1, 2)))
        }
        try:
            server, name, arguments, switches = quick.parse(words, environment)
        except quick.Unusual:
            continue
        accepted += 1
        case = words, environment
        context = fully_parsed(words, environment)
        assert context is not None and context.command_path == f"kvctl {name}", case
        (endpoint,) = parse_endpoints(context.obj.endpoints)
        assert (endpoint.name, endpoint.target) == (server.name, "{}:{}".format(*server._address)), case
        write_out = "json" if quick.JSON in switches else "simple"
        assert replace(context.obj, endpoints=()) == Settings(endpoints=(), write_out=write_out), case
        given_parameters = {
            parameter.opts[-1] if isinstance(parameter, click.Option) else "arguments": context.params[
                parameter.name
            ]
            for parameter in context.command.params
            if context.get_parameter_source(parameter.name) is click.core.ParameterSource.COMMANDLINE
            and context.params.get(parameter.name)
        }
        assert list(given_parameters.pop("arguments", ())) == arguments, case
        assert given_parameters == dict.fromkeys(switches - {quick.JSON}, True), case
    assert accepted > scaled(4000) // 20


def test_numbers_are_sent_only_if_the_full_parser_reads_the_same():
    class Sent(Exception):
        pass

    def call(method, request, **options):
        raise Sent(quick._numbers(request)[1])

    for name, base in (("lease grant", 10), ("lease revoke", 16), ("lease timetolive", 16)):
        for text in (*NUMBERS, *ARGUMENTS):
            try:
                with contextlib.suppress(quick.Unusual):
                    quick.COMMANDS[name][2](mock.Mock(call=call), [text], set())
            except Sent as sent:
                assert sent.args[0] == parse_int(text, base), (name, text)


@pytest.mark.slow
def test_both_paths_print_the_same():
    def result(member, words):
        with member.client() as client:
            client.delete("", prefix=True)
            client.put("k", "v")
            client.put("k2", b"\xff\n")
            status, out, err = run_kvctl(words, variables={"KVCTL_ENDPOINTS": member.endpoint})
            remaining = [(kv.key, kv.value) for kv in client.get("", prefix=True).kvs]
        # Revisions, lease IDs and durations differ between two runs.
        return status, re.sub(rb'(revision":|lease |took = )[\w.\xc2\xb5]+', rb"\1", out), err, remaining

    rng, compared = random.Random(2), 0
    with running_member() as member:
        while compared < scaled(60):
            words = command_line(rng, endpoints=())
            try:
                _, name, _, switches = quick.parse(words, {})
            except quick.Unusual:
                continue
            if name == "lease list" or (name == "lease keep-alive" and not switches):
                continue  # Leases expire between the two runs, and a keep-alive without --once does not end.
            fast_result = result(member, words)
            with mock.patch.object(quick, "run", lambda words, environment: None):
                assert result(member, words) == fast_result, words
            compared += 1
