"""If the fast path accepts a command line, click reads that line in the same way, and the command has the same result
as with click and the asyncio client."""

import contextlib
import os
import random
import re
import subprocess
import sys
from unittest import mock

import click
import pytest

from kvstore.cli import fastpath, run
from kvstore.cli.actions import lease
from kvstore.cli.command_line import DURATIONS, NAMES, SHORT_COMMANDS, SIZES, SWITCHES, CommandLine
from kvstore.cli.direct import NeedsClient
from kvstore.cli.failures import CommandFailed
from kvstore.cli.main import main, root
from kvstore.cli.options.common import common_flags
from kvstore.testing import running_member
from tests.support.depth import scaled
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import Member, running_cluster
from tools.launcher.programs import clean_environment

ARGUMENTS = ("k", "k", "k", "v", "7", "1f", "", " ", "a=b", "é", "\udcff", "get", "-", "-1", "--", "--hex")
VALUES = (
    "0",
    "60",
    "60",
    "007",
    "+5",
    "-5",
    "1_0",
    "٣",
    "5s",
    "",
    "s",
    "KEY",
    "7fffffffffffffff",
    str(2**63),
)
BOOLEANS = ("", "", "", "=true", "=false", "=x", "=")
ODD_FLAGS = (["--help"], ["-wjson"], ["-w"], ["--endpoints"], ["--pref"], ["--is-range"], ["-d=a"])
COMMON_VALUES = {
    "endpoints": ("h:1", "h:1,https://i:2", "", "u:p@h:1", "--hex"),
    "context": ("dev", "prod", "none", ""),
    "write_out": ("json", "fields", "table", "protobuf", "simple", "x", ""),
    **dict.fromkeys(DURATIONS, ("5s", "1m", "5", "", "-1s")),
    **dict.fromkeys(SIZES, ("0", "9", "x")),
}
CONTEXTS = """current-context: dev
contexts:
  dev:
    endpoints: dev:1,dev:2
  prod:
    endpoints: https://prod:1
    certs-dir: certs
    user: alice:secret
"""


def with_value(rng, flag, values):
    value = rng.choice(values)
    return rng.choice(([flag, value], [f"{flag}={value}"]))


def command_line(rng, common_names):
    """Returns a command that the fast path knows, with random flags in random places."""
    name, command = rng.choice(list(fastpath.COMMANDS.items()))
    groups = [[word] for word in (name.split() if rng.random() < 0.95 else [name])]
    count = rng.randint(1, 2) if command.argument_count is None else command.argument_count
    pool = VALUES if name.startswith("lease") else ARGUMENTS
    groups += [[rng.choice(pool)] for _ in range(count + rng.choice((0,) * 8 + (1, -1)))]
    extras = [["--once"]] if "once" in command.defaults else []
    for own in rng.choices(list(command.defaults), k=rng.randint(0, 2)) if command.defaults else ():
        flag = f"--{own.removeprefix('is_').replace('_', '-')}"
        is_switch = isinstance(command.defaults[own], bool)
        extras.append([flag + rng.choice(BOOLEANS)] if is_switch else with_value(rng, flag, VALUES))
    for common in rng.choices(common_names, k=rng.randint(0, 2)):
        flag = "-w" if common == "write_out" and rng.random() < 0.5 else f"--{common.replace('_', '-')}"
        values = COMMON_VALUES.get(common, ("a", "a:b", "", "-a"))
        extras.append([flag + rng.choice(BOOLEANS)] if common in SWITCHES else with_value(rng, flag, values))
    for extra in extras + [rng.choice(ODD_FLAGS)] * (rng.random() < 0.1):
        groups.insert(rng.choice((len(groups), len(groups), rng.randint(0, len(groups)))), extra)
    return [word for group in groups for word in group]


def parse(words):
    line = CommandLine(words)
    return fastpath.parse(line) if line.is_short else None


def test_both_parsers_make_the_same_call(tmp_path, capsys):
    (config := tmp_path / "config.yaml").write_text(CONTEXTS)
    rng, calls, accepted = random.Random(1), [], 0

    def recorder(function):
        def record(settings, *arguments, **flags):
            arguments += (flags.pop("arguments"),) if "arguments" in flags else ()
            calls.append((function, vars(settings), type(settings.endpoints), arguments, flags))

        return record

    with contextlib.ExitStack() as patches:
        for function in [command.function() for command in fastpath.COMMANDS.values()]:
            module = sys.modules[function.__module__]
            patches.enter_context(mock.patch.object(module, function.__name__, recorder(function)))
        for _ in range(scaled(500)):
            words = command_line(rng, (*NAMES, *["endpoints", "context", "write_out"] * 4))
            variables = {
                f"{rng.choice(('KVCTL', 'ETCDCTL'))}_{name.upper()}": rng.choice(
                    COMMON_VALUES.get(name, "1a")
                )
                for name in rng.choices((*NAMES, "endpoints", "context"), k=rng.randint(0, 2))
            }
            with mock.patch.dict(os.environ, {**variables, "KVCTL_CONFIG": str(config)}, clear=True):
                try:
                    if (call := parse(words)) is None:
                        assert capsys.readouterr().err == "", "click would print it again"
                        continue
                    call()
                    expected = 0, capsys.readouterr().err
                except CommandFailed as failure:
                    expected = failure.status, f"{capsys.readouterr().err}Error: {failure.message}\n"
                assert (main(words), capsys.readouterr().err) == expected, (words, variables)
            assert calls[:1] == calls[1:], (words, variables)
            accepted += bool(calls)
            calls.clear()
    assert accepted > scaled(500) // 5


@pytest.mark.deep
def test_both_paths_have_the_same_result():
    def result(member, words):
        with member.client() as client:
            client.delete("", prefix=True)
            client.put("k", "v")
            client.put("k2", b"\xff\n")
            status, out, err = run_kvctl(words, variables={"KVCTL_ENDPOINTS": member.endpoint})
            remaining = [(pair.key, pair.value) for pair in client.get("", prefix=True).kvs]
        # Revisions, lease IDs and durations differ between two runs.
        varying = rb'(?i)((?:revision|ID|Lease|took)" ?: ?"?|lease |took = )[\w.\xc2\xb5]+'
        return status, re.sub(varying, rb"\1", out), err, remaining

    rng, compared = random.Random(2), 0
    with running_member() as member:
        while compared < scaled(60):
            words = command_line(rng, ("write_out", "hex"))
            if parse([*words, "--endpoints=h:1"]) is None or re.search("list|protobuf|table", str(words)):
                continue  # Leases expire between the two runs, and the other two formats cannot be normalized.
            fast_result = result(member, words)
            with (
                mock.patch.object(fastpath, "parse", return_value=None),
                mock.patch.object(run, "Direct", side_effect=NeedsClient),
                mock.patch.object(lease, "Direct", side_effect=NeedsClient),
            ):
                assert result(member, words) == fast_result, words
            compared += 1


def test_the_common_flags_are_those_of_click():
    assert tuple(option.name for option in common_flags()) == NAMES
    assert {option.name for option in common_flags() if option.is_flag} == SWITCHES


@pytest.mark.parametrize("name", sorted(SHORT_COMMANDS))
def test_each_short_command_exists(name):
    command = root
    for word in name.split():
        command = command.get_command(click.Context(command), word)
    assert command.name == name.split()[-1] and CommandLine(["-w", "json", *name.split(), "a"]).is_short


LONG_RUNNING = (
    "watch get, wat k, lock put, elect a b, deploy, up, route builtin, announce get, top, console, make-mirror h:1, "
    "put k v --keep-alive, put --keep-alive=true k v, lease keep-alive 7, lease keep 7, services watch, log --follow, "
    "lease keep-alive 7 --once --once=false, services wait web, --user get watch k, --hex watch get, migrate --follow"
)


@pytest.mark.parametrize("words", LONG_RUNNING.split(", "))
def test_a_command_that_may_outlast_an_upgrade_is_not_short(words):
    assert not CommandLine(words.split()).is_short


LIST_MODULES = """
import sys
from kvstore.cli.command_line import CommandLine
from kvstore.cli.start import run
assert run(CommandLine(sys.argv[1:])) == 0
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_context_with_tls_and_a_login_needs_neither_click_nor_asyncio(tmp_path):
    authority = Authority(tmp_path, days=90)
    flags = [*authority.issue("member").flags(), f"--trusted-ca-file={authority.cert}", "--bcrypt-cost=4"]
    client, config = authority.issue("client", cn="root"), tmp_path / "config.yaml"
    environment = clean_environment() | {"KVCTL_CONFIG": str(config)}

    with running_cluster(size=1, flags=flags, prepare=Member.add_tls_port) as cluster:
        endpoints = f"127.0.0.1:1,localhost:{cluster.members[0].tls_port}"
        files = f"--cacert={authority.cert} --cert={client.cert} --key={client.key}"
        for words in (
            f"context set a --endpoints={endpoints} {files} --user=root:secret",
            *("context use a", "user add root:secret", "user grant-role root root", "auth enable"),
        ):
            assert run_kvctl(words.split(), variables=environment)[0] == 0
        for words in ("put k v", "get k -w json", "del k", "lease grant 9"):
            command = [sys.executable, "-c", LIST_MODULES, *words.split()]
            modules = set(subprocess.check_output(command, env=environment, text=True).split())
            assert "ssl" in modules and not modules & {"click", "asyncio", "hpack", "yaml", "logging"}, words
