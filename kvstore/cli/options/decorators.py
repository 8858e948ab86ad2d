"""The decorators that declare a command's flags and arguments."""

import functools
from collections.abc import Callable
from typing import Any

import click

from kvstore.cli.failures import bad_arguments
from kvstore.cli.options.settings import Settings
from kvstore.cli.options.value_types import DURATION


def one_of(*words: str) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Returns the shell completion for a flag with a fixed set of values. The command itself checks the value."""
    return lambda context, parameter, incomplete: [word for word in words if word.startswith(incomplete)]


def described(spec: str, text: str, to: str = "", **more: Any) -> tuple[list[str], dict[str, Any]]:
    """Returns click's arguments for a flag. `spec` holds the flag's names and the placeholder for its value, as in "-w
    --write-out FORMAT". `to` is the parameter name. The default value is "" unless `more` overrides it."""
    names = [word for word in spec.split() if word.startswith("-")]
    metavar = spec.removeprefix(" ".join(names)).strip()
    if not more.keys() & {"default", "is_flag", "multiple", "required", "type"}:
        more["default"] = ""
    return [*names, *filter(None, [to])], {"help": text, "metavar": metavar or None, **more}


def flag(spec: str, text: str, to: str = "", **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds an option to a command. See described() for the parameters."""
    names, keywords = described(spec, text, to, **more)
    return click.option(*names, **keywords)


def switch(spec: str, text: str, to: str = "", **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds a flag without a value."""
    return flag(spec, text, to, is_flag=True, **more)


def all_of(*flags: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Combines several flag decorators into one."""
    return lambda command: functools.reduce(
        lambda decorated, decorator: decorator(decorated), reversed(flags), command
    )


def setting(spec: str, kind: Any, default: object, text: str, **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds a flag whose help shows its default."""
    return flag(spec, text, type=kind, default=default, show_default=True, **more)


def duration(name: str, default: str, text: str) -> Callable[[Any], Any]:
    return setting(name, DURATION, default, text)


def takes[Result](
    metavar: str, count_error: str = ""
) -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Returns a decorator for a command's function, which then receives Settings, one argument for each word of
    `metavar`, and the flags by name. `count_error` is the error message for the wrong number of arguments. If
    `count_error` is empty, the arguments are ignored."""

    def decorate(function: Callable[..., Result]) -> Callable[..., Result]:
        @click.argument("arguments", nargs=-1, metavar=metavar)
        @click.pass_obj
        @functools.wraps(function)
        def run_command(settings: Settings, /, arguments: tuple[str, ...], **flags: Any) -> Result:
            if not count_error:
                arguments = ()
            elif len(arguments) != len(metavar.split()):
                raise bad_arguments(count_error)
            return function(settings, *arguments, **flags)

        return run_command

    return decorate
