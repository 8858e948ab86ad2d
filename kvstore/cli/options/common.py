"""The flags that all commands have in common."""

from typing import Any

import click

from kvstore.cli.command_line import NAMES
from kvstore.cli.options.decorators import described, one_of
from kvstore.cli.options.environment import with_flags
from kvstore.cli.options.settings import FORMATS, Settings
from kvstore.cli.options.value_types import DURATION


def common_flags() -> list[click.Option]:
    """Returns the common flags. They have no defaults, so that None means "not given"."""

    def common(spec: str, text: str, **more: Any) -> click.Option:
        names, keywords = described(spec, text, default=None, **more)
        return click.Option(names, **keywords)

    return [
        common(
            "--endpoints LIST",
            "Servers to use, as HOST:PORT, separated by commas.  [default: 127.0.0.1:2379]",
            multiple=True,
        ),
        common("--context NAME", "Take endpoints and credentials from this context; see kvctl context."),
        common("-d --discovery-srv DOMAIN", "Find the endpoints in the DNS SRV records of this domain."),
        common(
            "--discovery-srv-name NAME",
            "Service name in the SRV records: _etcd-client-NAME instead of _etcd-client.",
        ),
        common(
            "--insecure-discovery",
            "Trust the SRV records, including endpoints without TLS. =false: use only servers whose "
            "certificate is valid for the domain.  [default: true]",
            is_flag=True,
        ),
        common(
            "--command-timeout",
            "Time limit for a short command, and for waiting until the server has started.  "
            "[default: 5s; long-running commands wait without a limit]",
            type=DURATION,
        ),
        common("--dial-timeout", "Time limit for one attempt to connect.  [default: 2s]", type=DURATION),
        common(
            "--keepalive-time",
            "Ping the server after this much idle time; values below 10s are raised to 10s.  [default: 2s]",
            type=DURATION,
        ),
        common(
            "--keepalive-timeout",
            "Close the connection if a ping is not answered within this time.  [default: 6s]",
            type=DURATION,
        ),
        common(
            "--max-request-bytes BYTES",
            "Maximum size of a request; 0: only the server's limit applies.  [default: 0]",
            type=click.IntRange(min=0),
        ),
        common(
            "--max-recv-bytes BYTES",
            "Maximum size of a response; 0: no limit.  [default: 0]",
            type=click.IntRange(min=0),
        ),
        common(
            "-w --write-out FORMAT",
            "Output format: simple, json, fields, table or protobuf.  [default: simple]",
            shell_complete=one_of(*FORMATS),
        ),
        common("--hex", "Print keys and values as \\x.. escapes.", is_flag=True),
        common("--debug", "Print the settings, and details of any failure.", is_flag=True),
        common(
            "--certs-dir DIR",
            "Use TLS with ca.crt, client.crt and client.key in this directory, instead of --cacert, --cert and --key.",
        ),
        common("--cacert FILE", "Verify the server's certificate with this CA."),
        common("--cert FILE", "Client certificate."),
        common("--key FILE", "Private key of the client certificate."),
        common(
            "--insecure-skip-tls-verify",
            "Do not verify the server's certificate. For testing only.",
            is_flag=True,
        ),
        common(
            "--insecure-transport",
            "=false: use TLS for endpoints without http:// or https://.  [default: true]",
            is_flag=True,
        ),
        common("--user NAME[:PASSWORD]", "User name; prompts for the password if it is not given."),
        common("--password PASSWORD", "The user's password; --user is then the name alone, colons included."),
        common("--auth-jwt-token TOKEN", "Log in with this token instead of a user name and password."),
    ]


def merge_settings(ctx: click.Context) -> None:
    """Moves the common flags from the command's parameters to its settings."""
    given = {name: ctx.params.pop(name, None) for name in NAMES}
    ctx.obj = with_flags(ctx.obj if isinstance(ctx.obj, Settings) else Settings(), given)
