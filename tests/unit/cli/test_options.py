"""The flags and variables common to all commands, and the errors for wrong ones."""

import itertools
import re
import shlex
from dataclasses import replace

import click
import pytest

from kvstore.cli.failures import CommandFailed
from kvstore.cli.main import GROUPS, main, root
from kvstore.cli.options import DURATIONS, NAMES, SWITCHES, Settings, from_environment
from kvstore.cli.run import variables
from kvstore.client import Tls
from tests.support.fixtures.cli_options import COMMANDS, parse


@pytest.mark.parametrize(("name", "command"), COMMANDS, ids=[name for name, _ in COMMANDS])
def test_every_verb_has_help_with_an_example(name, command):
    context = click.Context(command, info_name=name)
    help_text = command.get_help(context)
    assert command.help, f"{name} does not say what it does"
    assert "Example" in help_text
    assert f"kvctl {name.split()[0]}" in help_text
    assert all(option.help or option.hidden for option in command.params if isinstance(option, click.Option))


@pytest.mark.parametrize(("name", "command"), COMMANDS, ids=[name for name, _ in COMMANDS])
def test_every_example_can_be_pasted(name, command):
    """The command and its flags exist, and explanations are shell comments."""
    text = re.sub(r"\\\n *", "", command.epilog or "")
    for line in re.findall(r"^  (?:\w+=\S+ )*(kvctl .*)", text, re.MULTILINE):
        assert not re.search(r"\S {3,}[^# ]", line), f"the explanation is not a shell comment: {line}"
        words = shlex.shlex(line, posix=True, punctuation_chars=True)
        words.whitespace_split = True
        parse(list(itertools.takewhile(lambda word: word not in ("|", "<", ">", "<<", "&", "&&"), words)))


def test_every_flag_has_its_variables():
    for name in NAMES:
        if name in SWITCHES:
            value = "false" if getattr(Settings(), name) else "true"
        else:
            value = {"endpoints": "a:1,b:2"}.get(name, "7s" if name in DURATIONS else "7")
        for prefix in ("KVCTL_", "ETCDCTL_"):
            variable = prefix + name.upper()
            assert from_environment({variable: value}) != Settings(), f"{variable} has no effect"
    both = {"ETCDCTL_WRITE_OUT": "json", "KVCTL_WRITE_OUT": "fields"}
    assert from_environment(both).write_out == "fields"
    with pytest.raises(CommandFailed, match="KVCTL_DIAL_TIMEOUT: time: invalid duration"):
        from_environment({"KVCTL_DIAL_TIMEOUT": "soon"})


def test_debug_prints_every_setting_like_etcdctl():
    lines = variables(replace(Settings(), endpoints=("a:1", "b:2"), command_timeout_s=90.5, debug=True))
    assert [line.partition("=")[0] for line in lines] == sorted(f"ETCDCTL_{name.upper()}" for name in NAMES)
    assert {"ETCDCTL_ENDPOINTS=[a:1,b:2]", "ETCDCTL_COMMAND_TIMEOUT=1m30.5s", "ETCDCTL_HEX=false"} <= set(
        lines
    )
    assert {"ETCDCTL_DEBUG=true", "ETCDCTL_KEEPALIVE_TIME=2s", "ETCDCTL_WRITE_OUT=simple"} <= set(lines)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["gett", "a"], 'unknown command "gett" for "kvctl"; did you mean get?|kvctl'),
        (["--endpoint=a:1", "get", "a"], "unknown flag: --endpoint; did you mean --endpoints?|kvctl"),
        (["put", "a", "-5"], "unknown flag: -5; put -- before an argument that begins with -|kvctl put"),
        (["user", "addd"], 'unknown command "addd" for "kvctl user"; did you mean add?|kvctl user'),
        (["get", "--nosuch", "a"], "unknown flag: --nosuch|kvctl get"),
        (["get", "a", "--limit"], "Option '--limit' requires an argument.|kvctl get"),
        (
            ["get", "a", "--limit=9223372036854775808"],
            "Invalid value for '--limit': 9223372036854775808 is too large: it does not fit in 64 bits.|kvctl get",
        ),
        (["get", "a", "--limit=x"], "Invalid value for '--limit': 'x' is not a valid integer.|kvctl get"),
        (
            ["get", "a", "--prefix=maybe"],
            'Invalid value: "maybe" for "--prefix": strconv.ParseBool: parsing "maybe": invalid syntax|kvctl get',
        ),
        (["help", "lease", "nosuch"], "unknown help topic 'lease nosuch'|kvctl help"),
    ],
)
def test_usage_errors_suggest_a_correction(capsys, words, expected):
    """`expected` is the error message and the command named in the hint, separated by "|"."""
    message, _, command = expected.partition("|")
    assert main(words) == 1
    assert capsys.readouterr().err == f"Error: {message}\nRun '{command} --help' for usage.\n"


def test_integer_flags_are_bounded():
    """Otherwise protobuf would reject a large value with a traceback."""
    unbounded = [
        (name, parameter.name)
        for name, verb in COMMANDS
        for parameter in verb.params
        if parameter.type is click.INT
    ]
    assert not unbounded


def context_of(flags):
    return root.get_command(click.Context(root), "get").make_context("get", flags.split())


def test_flag_values_use_gos_syntax():
    def flags(words):
        context = context_of(words)
        return context.obj.write_out, context.params["limit"], context.params["prefix"]

    assert flags("a -w=json --limit=0x10 --prefix=false --prefix") == ("json", 16, True)
    assert flags("a -wjson --limit 020 --prefix --prefix=false") == ("json", 16, False)
    assert main(["--endpoints=127.0.0.1:1", "--command-timeout=1ms", "del", "a", "--range=false"]) == 1


@pytest.mark.parametrize(
    ("flags", "tls"),
    [
        ("", None),
        ("--insecure-transport", None),
        ("--insecure-transport=false", Tls()),
        ("--cacert ca", Tls("ca")),
        ("--cert c --key k", Tls("", "c", "k")),
        ("--cacert ca --insecure-skip-tls-verify", Tls("ca", insecure_skip_verify=True)),
        ("--insecure-skip-tls-verify", None),  # as in etcdctl, this alone does not enable TLS
        ("--insecure-skip-tls-verify --endpoints=https://h:1", Tls(insecure_skip_verify=True)),
    ],
)
def test_flags_that_turn_tls_on(flags, tls):
    assert context_of(flags).obj.tls() == tls


@pytest.mark.parametrize("command", ["member list", "lease list", "endpoint health", "defrag"])
def test_arguments_that_etcdctl_ignores(command, capsys):
    assert main(["--endpoints=127.0.0.1:1", "--command-timeout=1ms", *command.split(), "more"]) > 0
    assert "127.0.0.1:1" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["0x7b", "7_b", " 7b", ""])
def test_ids_are_nothing_but_hexadecimal_digits(text, capsys):
    for command in ("lease revoke", "member remove"):
        assert main(["--endpoints=127.0.0.1:1", "--command-timeout=1ms", *command.split(), text]) == 128
        assert f'parsing "{text}": invalid syntax), expecting ID in Hex' in capsys.readouterr().err


@pytest.mark.parametrize("words", ["announce docker --help", "help announce docker"])
def test_docker_right_after_announce_is_a_command(words, capsys):
    assert main(words.split()) == 0
    assert capsys.readouterr().out.startswith("Usage: kvctl announce docker [OPTIONS]")


def test_unambiguous_prefix_of_a_command(capsys):
    """etcdctl accepts prefixes too, and its documentation uses `compact`."""
    assert main(["compact", "--help"]) == 0
    assert capsys.readouterr().out.startswith("Usage: kvctl compaction ")
    assert main(["m", "list"]) == 1, "the prefix is ambiguous: member, move-leader and others"


def test_command_group_alone_prints_its_help(capsys):
    for words in ([], ["--endpoints=a:1"], ["lease"], ["help", "lease"], ["lease", "--help"]):
        assert main(words) == 0
        assert capsys.readouterr().out.startswith("Usage: kvctl")


def test_options_prints_the_common_flags(capsys):
    assert main(["options"]) == 0
    output = capsys.readouterr().out
    assert all(f"--{name.replace('_', '-')}" in output for name in NAMES)
    assert "Read keys" not in output


def test_help_lists_every_command_in_exactly_one_group_and_no_flags(capsys):
    commands = sorted({*root.list_commands(click.Context(root)), *root.commands})
    assert sorted(" ".join(GROUPS.values()).split()) == commands
    assert main(["--help"]) == 0
    output = capsys.readouterr().out
    assert sorted(re.findall(r"(?m)^  ([a-z-]+)  ", output)) == commands
    assert output.splitlines().index("Keys:") < 6
    assert "--cacert" not in output and "`kvctl options`" in output


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("table put a b", "table not supported as output format"),
        ("fields user list", "fields not supported as output format"),
        ("protobuf endpoint status", "protobuf not supported as output format"),
        ("yaml get a", "unsupported output format"),
    ],
)
def test_unsupported_format_is_refused_before_the_request(capsys, words, reason):
    """No server is running here, so a call would fail in another way."""
    assert main(["--endpoints=127.0.0.1:1", "-w", *words.split()]) == 4
    assert capsys.readouterr().err == f"Error: {reason}\n"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts(capsys, monkeypatch, shell):
    """The script runs kvctl with _KVCTL_COMPLETE set, and kvctl prints the completions."""
    assert main(["completion", shell]) == 0
    assert f"_KVCTL_COMPLETE={shell}_complete" in capsys.readouterr().out
    for typed, expected in (
        ("lease gr", "grant"),
        ("get --min-m", "--min-mod-rev"),
        ("get a -w prot", "protobuf"),
    ):
        words = f"kvctl {typed}".split(" ")
        monkeypatch.setenv("_KVCTL_COMPLETE", f"{shell}_complete")
        monkeypatch.setenv("COMP_WORDS", " ".join(words))
        monkeypatch.setenv("COMP_CWORD", str(len(words) - 1) if shell != "fish" else words[-1])
        with pytest.raises(SystemExit):
            main([])
        assert expected in capsys.readouterr().out
    monkeypatch.delenv("_KVCTL_COMPLETE")
    assert main(["completion", "tcsh"]) == 128


def test_a_name_that_is_not_text_is_reported(capsys):
    for words in (["role", "add", "a\udc80"], ["user", "get", "a\udc80"]):
        assert main(["--endpoints=127.0.0.1:1", *words]) == 128
        assert capsys.readouterr().err == "Error: 'a\\udc80' is not UTF-8; names must be valid UTF-8\n"
