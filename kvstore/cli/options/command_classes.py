"""The click commands and groups that accept the common flags."""

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from kvstore.cli.options.common import common_flags, merge_settings
from kvstore.cli.options.discovery import discover
from kvstore.cli.options.settings import Settings
from kvstore.cli.platforms import is_among, require_platform
from kvstore.cli.text import parse_bool
lazy from kvstore.cli.hints import for_unknown_command

OFFLINE = (
    *("completion", "context", "help", "host recover", "options", "version"),
    *("certs init", "certs create-ca", "certs create-member", "certs create-client"),
    *("certs list", "certs renew", "certs rotate-ca"),
    *("snapshot status", "snapshot restore", "archive list", "archive verify", "route xds-bootstrap"),
)
"""The commands that contact no server, and therefore work even if the configuration file is invalid."""


@functools.cache
def _shared_flags(hidden: bool) -> list[click.Option]:
    """Returns the common flags. Commands share the objects, because creating them for each one slows kvctl's start."""
    flags = common_flags()
    for flag in flags:
        flag.hidden = flag.hidden or hidden
    return flags


class _CommonFlags:
    """A mixin for click commands: adds the common flags, and accepts switches with a value, as Go does
    (--flag=true)."""

    params: list[click.Parameter]

    def add_flags(self, *, hidden: bool) -> None:
        self.params = [*self.params, *_shared_flags(hidden)]

    def parse_switches(self, arguments: Sequence[str]) -> tuple[list[str], dict[str, bool]]:
        """Returns the arguments without switches of the form --flag=false, and the values of those switches by name.
        click does not support that form. click also reads -w=json as -w with the value "=json", so such an argument is
        split in two. As in Go, the last occurrence of a switch wins."""
        options = [param for param in self.params if isinstance(param, click.Option)]
        by_spelling = {spelling: option for option in options for spelling in option.opts}
        remaining_arguments: list[str] = []
        values: dict[str, bool] = {}
        for position, argument in enumerate(arguments):
            if argument == "--":
                remaining_arguments += arguments[position:]
                break
            spelling, equals, value = argument.partition("=")
            option = by_spelling.get(spelling)
            name = option.name or "" if option else ""
            if option is None or not equals:
                values.pop(name, None)
                remaining_arguments.append(argument)
            elif option.is_flag:
                try:
                    values[name] = parse_bool(value)
                except ValueError as error:
                    raise click.BadParameter(f'"{value}" for "{spelling}": {error}') from None
            else:
                remaining_arguments += [argument] if spelling.startswith("--") else [spelling, value]
        return remaining_arguments, values

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            remaining_arguments, values = self.parse_switches(args)
            rest: list[str] = super().parse_args(ctx, remaining_arguments)  # type: ignore[misc]
        except click.UsageError as error:
            error.ctx = error.ctx or ctx  # so that the error can suggest the command's --help
            raise
        ctx.params.update({name: value for name, value in values.items() if name in ctx.params})
        merge_settings(ctx)
        return rest


def command_name(ctx: click.Context) -> str:
    """Returns the full name of the running command without the leading kvctl, as in "lease grant"."""
    return f"{command_name(ctx.parent)} {ctx.command.name}".lstrip() if ctx.parent else ""


class Command(_CommonFlags, click.Command):
    """A command that also accepts the common flags. Its function gets them as Settings, through click.pass_obj.
    `example` is a command line for its help, without the leading kvctl."""

    def __init__(self, *arguments: Any, example: str = "", **keywords: Any) -> None:
        if example:
            keywords["epilog"] = f"\b\nExample:\n  kvctl {example}"
        super().__init__(*arguments, **keywords)
        self.add_flags(hidden=True)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            require_platform(command_name(ctx))
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        # `kvctl up` may be about to create the configuration file, so it selects a context itself.
        if isinstance(ctx.obj, Settings) and not is_among(command_name(ctx), (*OFFLINE, "up")):
            ctx.obj = ctx.obj.with_context(is_announcer=is_among(command_name(ctx), ("announce",)))
        settings = ctx.obj
        if isinstance(settings, Settings) and settings.discovery_srv:
            discovered = discover(
                settings.discovery_srv, settings.discovery_srv_name, insecure=settings.insecure_discovery
            )
            ctx.obj = replace(settings, endpoints=discovered or settings.endpoints)
        return super().invoke(ctx)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        _write_common_flags_hint(formatter)


class CommandGroup(_CommonFlags, click.Group):
    """A group of commands that also accepts the common flags."""

    command_class = Command
    shows_flags = False

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **{"invoke_without_command": True, **keywords})
        self.add_flags(hidden=not self.shows_flags)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            matches = [name for name in self.list_commands(ctx) if name.startswith(args[0])]
            if len(matches) == 1:  # as in etcdctl, whose guide says `compact` for `compaction`
                return super().resolve_command(ctx, [matches[0], *args[1:]])

            message = f'unknown command "{args[0]}" for "{ctx.command_path}"'
            hint = for_unknown_command(command_name(ctx), args, self.list_commands(ctx))
            raise click.UsageError(f"{message}; {hint}" if hint else message, ctx)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        result = super().invoke(ctx)
        if ctx.invoked_subcommand is None:
            click.echo(ctx.get_help())
        return result

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands with the full first sentence of their help, which click would truncate."""
        commands = {name: self.get_command(ctx, name) for name in self.list_commands(ctx)}
        rows = [
            (name, command.get_short_help_str(limit=1000)) for name, command in commands.items() if command
        ]
        if rows:
            with formatter.section("Commands"):
                formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        _write_common_flags_hint(formatter)


def _write_common_flags_hint(formatter: click.HelpFormatter) -> None:
    formatter.write_paragraph()
    formatter.write_text("`kvctl options` lists the flags of all commands, such as --endpoints.")
