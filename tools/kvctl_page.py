"""Generates docs/generated/kvctl.md from the commands: python -m tools.kvctl_page > docs/generated/kvctl.md

Only the comparison with etcdctl is written by hand. A command without an entry there fails.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

import click

from kvstore.cli.commands.announce.instance import Announce
from kvstore.cli.main import root
from kvstore.cli.options import NAMES

SAME = "same"  # etcdctl has the same command
OURS = "-"  # etcdctl does not have the command

# Those of which nothing more is to be said.
ALIKE = (
    "put, compaction, lease grant, lease revoke, lease timetolive, lease list, lease keep-alive, "
    "member promote, member update, member remove, move-leader, alarm list, auth enable, auth disable, "
    "user delete, user get, user list, user grant-role, user revoke-role, role add, role delete, "
    "role get, role list, version, help"
)
ADDED = (
    "log, diff, undo, archive verify, quota get, quota list, quota remove, check guarantees, announce, "
    "announce folder, services watch, services shift, services wait, top, drain, route builtin, "
    "route caddy, route dns, route haproxy, route xds-bootstrap"
)
# Command -> (SAME, OURS, or the version of etcdctl that added it; differences).
COMPARISON: dict[str, tuple[str, str]] = {
    **dict.fromkeys(ALIKE.split(", "), (SAME, "")),
    **dict.fromkeys(ADDED.split(", "), (OURS, "")),
    "get": (SAME, "`--min-create-rev` and the like, and `--stream`, are newer than 3.5"),
    "del": (SAME, "`--range` is never needed, as in 3.5"),
    "txn": (SAME, "JSON output has 3.5's field names: `response_put`, not `ResponsePut` as in 3.4"),
    "watch": (SAME, "resumes at another endpoint without losing or repeating a change"),
    "history": (
        OURS,
        "this and the next three need kvstore as the server: [history.md](../how-to/history.md)",
    ),
    "member list": (SAME, "`--consistency` is from 3.6"),
    "member add": (SAME, "a new member gets its vote when it has caught up"),
    "member replace": (OURS, "needs kvstore as the server"),
    "endpoint status": (
        SAME,
        "asks all servers at the same time, and shows the others before it waits for a silent one",
    ),
    "endpoint health": (
        SAME,
        "asks all servers at the same time, and shows the others before it waits for a silent one",
    ),
    "endpoint hashkv": (
        SAME,
        "asks all servers at the same time, and shows the others before it waits for a silent one",
    ),
    "alarm disarm": (SAME, "`-w fields` without an alarm prints zeros, where etcdctl panics"),
    "auth status": ("3.5", ""),
    "user add": (SAME, "a password read from stdin is the whole line, and must not be empty"),
    "user passwd": (SAME, "as `user add`"),
    "role grant-permission": (SAME, "refuses extra arguments instead of ignoring them"),
    "role revoke-permission": (SAME, "refuses extra arguments instead of ignoring them"),
    "snapshot save": (
        SAME,
        "may be given several --endpoints; progress goes to stderr; checks the SHA-256 before it creates the file",
    ),
    "snapshot status": (SAME, "also checks the SHA-256"),
    "snapshot restore": (
        SAME,
        "creates kvstore's data directory; `--bump-revision` and `--mark-compacted` are from 3.6; `--archive` and what "
        "goes with it are kvctl's own",
    ),
    "archive list": (OURS, "[archive.md](../how-to/archive.md)"),
    "archive recover": (OURS, "[recover-keys.md](../how-to/recover-keys.md)"),
    "migrate": (OURS, "3.4's of that name was for v2 stores; see [backup.md](../how-to/backup.md)"),
    "quota set": (OURS, "needs kvstore as the server: [quota.md](../how-to/quota.md)"),
    "defrag": (SAME, "`--data-dir` is refused"),
    "downgrade validate": ("3.5", ""),
    "downgrade enable": ("3.5", ""),
    "downgrade cancel": ("3.5", ""),
    "lock": (
        SAME,
        "revokes its lease at the end; passes SIGTERM and stdin on to the command, and the key's revision as "
        "`ETCD_LOCK_REV`",
    ),
    "elect": (SAME, "revokes its lease at the end"),
    "make-mirror": (
        SAME,
        "`--rev` and `--max-txn-ops` are from 3.6; waits for a destination that fails, prints where to resume, and "
        "copies existing keys in transactions, not one by one",
    ),
    "check perf": (SAME, "progress goes to stderr; says when kvctl itself was too slow"),
    "check datascale": (SAME, "progress goes to stderr"),
    "announce docker": (OURS, "needs aiodocker: `pip install aiodocker`"),
    "services list": (OURS, "the same as `kvctl services`"),
    "route template": (OURS, "needs Jinja2: `pip install Jinja2`"),
    "route xds": (OURS, "needs xds-protos: `pip install grpcio xds-protos`"),
    "completion": ("3.5", "`powershell` needs click 8.5"),
    "options": ("3.6", ""),
}

HEAD = """\
# kvctl

Command line client for kvstore and etcd. Commands, flags, output and exit status are the same as etcdctl's; tests run \
both and compare the bytes.

This page is generated from `kvctl --help` (`make docs`).

## Output

`-w` selects the format: `simple`, `json`, `fields`, `table` or `protobuf`. Not every command has every format, as in \
etcdctl. If a command does not have the format, kvctl exits with status 4 before it does anything. `--hex` prints keys \
and values as hexadecimal escapes, and with `-w json` also the IDs that `member` prints.

## Waiting for the server

If no server accepts connections, kvctl tries for `--command-timeout` (at most 5 s), as etcdctl does. So a command can \
directly follow `kvstore &` in a script.

## Exit status

| | |
|---|---|
| 0 | success |
| 1 | the server refused the request, or the flag or command is unknown |
| 2 | no connection, or the lease has expired (`lease keep-alive`) |
| 3 | invalid input on stdin |
| 4 | unknown output format or choice |
| 5 | the server ended the watch |
| 128 | wrong arguments |
| other | the exit status of the command that `lock` or `announce` ran |

An unknown subcommand, such as `kvctl user nosuch`, is an error. etcdctl prints help and exits with 0.
"""


def page() -> str:
    found = list(verbs())
    lines = [HEAD, "## Flags of every command", ""]
    lines += ["| flag | variable | |", "|---|---|---|"]
    lines += [
        f"| {_spelling(option)} | `KVCTL_{name.upper()}`, `ETCDCTL_{name.upper()}` | {_help(option)} |"
        for name, option in _common_flags()
    ]
    lines += ["", "A flag overrides its variable, and `KVCTL_*` overrides `ETCDCTL_*`.", ""]
    lines += ["## Commands", "", "| kvctl | etcdctl | notes |", "|---|---|---|"]
    for name, _, _ in found:
        theirs, notes = COMPARISON[name]
        lines.append(f"| [`{name}`](#{name.replace(' ', '-')}) | {theirs} | {notes} |")
    missing = COMPARISON.keys() - {name for name, _, _ in found}
    lines += [f"| absent | `{name}` | {COMPARISON[name][1]} |" for name in sorted(missing)]
    for name, command, context in found:
        lines += ["", f"## {name}", "", *_section(command, context)]
    return "\n".join(lines).rstrip() + "\n"


def verbs() -> Iterator[tuple[str, click.Command, click.Context]]:
    """All commands, in the order of the help."""

    def walk(
        command: click.Command, context: click.Context
    ) -> Iterator[tuple[str, click.Command, click.Context]]:
        if not isinstance(command, click.Group):
            yield context.command_path.removeprefix("kvctl "), command, context
            for name, reserved in (command.reserved() if isinstance(command, Announce) else {}).items():
                word = f"{context.info_name} {name}"
                yield from walk(reserved, click.Context(reserved, info_name=word, parent=context.parent))
            return
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from walk(inner, click.Context(inner, info_name=name, parent=context))

    return walk(root, click.Context(root, info_name="kvctl"))


def _section(command: click.Command, context: click.Context) -> Iterator[str]:
    pieces = " ".join(command.collect_usage_pieces(context))
    yield f"    {context.command_path} {pieces}".rstrip()
    yield ""
    yield " ".join((command.help or "").split())
    options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    if options:
        yield from ("", "| flag | |", "|---|---|")
        yield from (f"| {_spelling(each)} | {_help(each)} |" for each in options)
    yield ""
    fenced = False
    for line in re.sub("\b\n?", "", command.epilog or "").splitlines():
        if line.startswith(" ") != fenced and line:
            fenced = not fenced
            yield from ("", f"```{_language(line)}") if fenced else ("```", "")
        yield line.removeprefix("  ") if fenced else line
    if fenced:
        yield "```"


def _language(line: str) -> str:
    """The language of an example, by its first line: a command, or the content of a file."""
    return "sh" if line.startswith("  #") or "kvctl" in line else "text"


def _common_flags() -> Iterator[tuple[str, click.Option]]:
    options = {each.name: each for each in root.params if isinstance(each, click.Option)}
    return ((name, options[name]) for name in NAMES)


def _spelling(option: click.Option) -> str:
    spellings = ", ".join(f"`{each}`" for each in [*option.opts, *option.secondary_opts])
    metavar = option.make_metavar(click.Context(root)).replace("|", "\\|")
    return spellings if option.is_flag else f"{spellings} {metavar}"


def _help(option: click.Option) -> str:
    record = option.get_help_record(click.Context(root))
    return " ".join((record[1] if record else "").replace("|", "\\|").split())


if __name__ == "__main__":
    sys.stdout.write(page())
