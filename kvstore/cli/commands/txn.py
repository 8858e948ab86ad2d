"""kvctl txn."""

import io
import sys

import click

from kvstore.cli.failures import NO_MATCH, CommandFailed
from kvstore.cli.inputs import input_lines
from kvstore.cli.options import Command, Settings, switch, takes
from kvstore.cli.process import tell_terminal
from kvstore.cli.run import ask, write
lazy from kvstore.cli.commands.txn_parser import read_txn
lazy from kvstore.client.compare import is_read_only
lazy from kvstore.client.rpc import methods


@click.command(
    "txn",
    cls=Command,
    epilog="\b\nExample: create a key, or read it if it exists.\n"
    "  kvctl txn <<'END'\n"
    '  version("greeting") = "0"\n'
    "\n\b\n"
    "  put greeting hello\n"
    "\n\b\n"
    "  get greeting\n"
    "\n\b\n"
    "  END",
)
@takes("", "txn command does not accept argument")
@switch("-i --interactive", "Prompt for each block.")
@switch("--exit-status", f"Exit with status {NO_MATCH} if a condition is false.")
def txn(settings: Settings, interactive: bool, exit_status: bool) -> None:
    """Run a transaction read from stdin.

    It has three blocks, each ended by an empty line: conditions, the operations to run if all of them are
    true, and the operations to run if not.
    """
    printer = settings.printer()

    def prompt(block: str) -> None:
        if interactive:
            click.echo(block)
        elif sys.stdin.isatty():
            tell_terminal(f"Type the {block.removesuffix(':')}, one per line, and then an empty line:")

    lines = io.TextIOWrapper(sys.stdin.buffer, encoding="utf-8-sig", errors="surrogateescape", newline="\n")
    try:
        request = read_txn(input_lines(lines.readline), prompt)
    finally:
        lines.detach()
    response = ask(settings, methods.TXN, request, write=not is_read_only(request))
    write(printer.txn(response))
    if exit_status and not response.succeeded:
        raise CommandFailed(None, NO_MATCH)
