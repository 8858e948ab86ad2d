"""The command lines of kvctl status and kvctl console."""

import asyncio
import json
import os
import socket
from dataclasses import replace
from functools import partial

import click

from kvstore.cli.commands.services.options import output_format
from kvstore.cli.commands.status import sources, text
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Command, Settings, flag
from kvstore.cli.signals import stopping, until_any
lazy from kvstore.cli.commands.status.console_server import ConsoleServer
lazy from kvstore.cli.commands.status.forwarding import Forwarder

STATUS_EXAMPLES = """\b
Examples:
  kvctl status
  kvctl status --dir ./up -w json
  docker exec kvstore kvctl status"""
CONSOLE_EXAMPLES = """\b
Examples:
  kvctl console
  ssh -t -L 2390:127.0.0.1:2390 root@shop.example kvctl console"""

directory_option = flag(
    "--dir DIR",
    f"Directory of `kvctl up`.  [default: that of the context file, or {sources.DEFAULT_DIRECTORY}]",
    "path",
)


def _locate(settings: Settings, path: str) -> tuple[Settings, str]:
    """Calls sources.locate(), and prompts for a missing password before any time limit starts."""
    settings, directory = sources.locate(settings, path)
    user, password = settings.login()
    return replace(settings, user=user, password=password) if password else settings, directory


@click.command("status", cls=Command, epilog=STATUS_EXAMPLES)
@directory_option
@click.pass_obj
def status(settings: Settings, path: str) -> None:
    """Show whether each site is served, or why not and what to do.

    On a host that runs `kvctl up`, the command also shows its parts and the containers that it has rejected. The exit
    status is 1 if there is a problem. Warnings do not affect the exit status.
    """
    form = output_format(settings)
    report = asyncio.run(sources.read_report(*_locate(settings, path)))
    click.echo(json.dumps(report) if form == "json" else text.render(report))
    if not report["ok"]:
        raise CommandFailed(None)


@click.command("console", cls=Command, epilog=CONSOLE_EXAMPLES)
@flag("--port PORT", "Port on 127.0.0.1.", type=click.IntRange(0, 65535), default=2390, show_default=True)
@directory_option
@click.pass_obj
def console(settings: Settings, port: int, path: str) -> None:
    """Serve the web console on loopback, and print a link that logs in one browser.

    The browser acts with this command's client certificate, and also sees the report of `kvctl status`. The command
    exits on Ctrl-C, or when no browser has used it for five minutes.
    """
    settings, directory = _locate(settings, path)
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise CommandFailed(
            f"cannot listen on 127.0.0.1:{port}: {os.strerror(error.errno or 0)}; choose another --port"
        ) from None

    async def serve() -> None:
        async with stopping() as stop, Forwarder(settings) as forwarder:
            server = ConsoleServer(partial(sources.read_report, settings, directory), forwarder.forward)
            link = f"http://127.0.0.1:{listener.getsockname()[1]}{server.login_path}"
            click.echo(f"Open this link, which works once. Press Ctrl-C to log out.\n{link}")
            if await until_any(server.serve_until_idle(listener), stop):
                click.echo("The console was closed, because no browser is using it.")

    with listener:
        asyncio.run(serve())
