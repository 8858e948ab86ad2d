"""Parses the commands that scripts and health checks repeat, because importing click would double their run time.

The result calls the same function with the same settings as click would. The parser accepts only the usual forms of a
command line, and leaves all others, and all usage errors, to click.
"""

import functools
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from kvstore.cli.command_line import DURATIONS, SIZES, SWITCHES, CommandLine
from kvstore.cli.options.environment import from_environment, with_flags
lazy from kvstore.cli.actions import endpoint, kv, lease
lazy from kvstore.cli.text import parse_bool, parse_duration_s


class Command(NamedTuple):
    """A command that the parser knows. `function` returns the command's function, whose module is imported only then.
    `argument_count` is None if that function takes all arguments as a tuple. `defaults` has the default of each flag,
    which also gives the flag's type."""

    function: Callable[[], Callable[..., None]]
    argument_count: int | None
    defaults: dict[str, bool | int | str | None]


def _switches(names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split(), False)


COMMANDS = {
    "get": Command(
        lambda: kv.get,
        None,
        _switches("prefix from_key keys_only count_only print_value_only stream exit_status")
        | dict.fromkeys("rev limit min_create_rev max_create_rev min_mod_rev max_mod_rev".split(), 0)
        | {"order": "", "sort_by": "", "consistency": "l"},
    ),
    "put": Command(
        lambda: kv.put,
        None,
        _switches("prev_kv ignore_value ignore_lease keep_alive if_absent") | {"lease": "0", "ttl": None},
    ),
    "del": Command(lambda: kv.delete, None, _switches("prefix from_key prev_kv is_range exit_status")),
    "lease grant": Command(lambda: lease.grant, 1, {}),
    "lease revoke": Command(lambda: lease.revoke, 1, {}),
    "lease timetolive": Command(lambda: lease.timetolive, 1, _switches("keys")),
    "lease list": Command(lambda: lease.list_, 0, {}),
    "lease keep-alive": Command(lambda: lease.keep_alive, 1, _switches("once")),
    "endpoint health": Command(lambda: endpoint.health, 0, _switches("cluster")),
}
_DIGITS_MAX = 18  # always fits into a signed 64-bit integer


def parse(line: CommandLine) -> functools.partial[None] | None:
    """Returns the call that runs a short command, or None if the command line needs click. Raises CommandFailed for an
    invalid environment variable or context."""
    words = list(line.rest.values())
    length = 1 if words[:1] and words[0] in COMMANDS and " " not in words[0] else 2
    if len(words) < length or (name := " ".join(words[:length])) not in COMMANDS:
        return None
    command = COMMANDS[name]
    try:
        common = _common_flags(line.common)
        arguments, flags = _own_words(dict(list(line.rest.items())[length:]), command.defaults)
    except ValueError:
        return None
    if command.argument_count not in (None, len(arguments)):
        return None
    settings = with_flags(from_environment(os.environ), common)
    if settings.discovery_srv:
        return None
    positional = (arguments,) if command.argument_count is None else arguments
    return functools.partial(
        command.function(), settings.with_context(), *positional, **command.defaults | flags
    )


def _common_flags(given: list[tuple[str, str | None]]) -> dict[str, Any]:
    """Returns the values of the common flags, as click would. Raises ValueError to leave them to click."""
    values: dict[str, Any] = {}
    for name, text in given:
        if name in values or name in SIZES:
            raise ValueError(name)
        if name in SWITCHES:
            values[name] = text is None or parse_bool(text)
        elif text is None or text.startswith("-"):
            raise ValueError(name)
        elif name in DURATIONS:
            values[name] = parse_duration_s(text)
        else:
            values[name] = (text,) if name == "endpoints" else text
    return values


def _own_words(words: dict[int, str], defaults: dict[str, Any]) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Returns a command's arguments and flags. Raises ValueError to leave the words to click."""
    names = {f"--{name.removeprefix('is_').replace('_', '-')}": name for name in defaults}
    arguments, flags = list[str](), dict[str, Any]()
    for position in list(words):
        if (word := words.pop(position, None)) is None:  # the value of the previous flag
            continue
        if not word.startswith("-"):
            arguments.append(word)
            continue
        flag, equals, text = word.partition("=")
        if (name := names.get(flag)) is None or name in flags:
            raise ValueError(word)
        if isinstance(defaults[name], bool):
            flags[name] = not equals or parse_bool(text)
            continue
        text = text if equals else words.pop(position + 1, "-")
        if isinstance(defaults[name], str) and not text.startswith("-"):
            flags[name] = text
        elif len(text) <= _DIGITS_MAX and text == str(abs(int(text))):  # Go reads 010 as an octal number.
            flags[name] = int(text)
        else:
            raise ValueError(word)
    return tuple(arguments), flags
