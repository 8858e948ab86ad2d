"""kvctl route builtin: runs the built-in reverse proxy."""

from __future__ import annotations

from typing import Any

import click

from kvstore.cli.commands.route.shared import (
    check_key_pair,
    following,
    keep_empty_option,
    listen_address,
    optional_service_option,
    refuse,
    route_command,
    start_server,
)
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import PERCENT, Settings, duration, flag, setting, switch

ALL_IPV4_ADDRESSES = "0.0.0.0"


@route_command(
    "builtin",
    "\b\nExamples:\n"
    "  kvctl route builtin --listen :80 --access-log -\n"
    "  kvctl route builtin --service web --listen 0.0.0.0:8000\n"
    "  kvctl route builtin --service web --listen :443 --tls-cert web.pem --tls-key web.key\n"
    "  kvctl route builtin --service web --listen :8000 --balance least-requests --zone eu-1\n"
    "  kvctl route builtin --service web --listen :8000 --status-listen 127.0.0.1:8001\n\n"
    "Guide: docs/how-to/route-builtin.md.",
)
@keep_empty_option
@optional_service_option
@flag(
    "--listen [HOST]:PORT",
    "Address to listen on; can be repeated. Without HOST: all IPv4 and IPv6 addresses. Port 0: any free port.",
    required=True,
    multiple=True,
)
@flag("--tls-cert FILE", "Serve HTTPS with this certificate chain (PEM).", default=None)
@flag(
    "--tls-key FILE",
    "Private key of --tls-cert. Both files are reloaded when they change, without a restart.",
    default=None,
)
@setting(
    "--balance",
    click.Choice(["round-robin", "least-requests"]),
    "round-robin",
    "round-robin, or the instance with the fewest requests in progress. Both respect weights.",
)
@flag(
    "--zone NAME",
    "Prefer instances in this availability zone while their total weight is at least half of an average zone's.",
)
@duration(
    "--connect-timeout", "1s", "Time limit for connecting to an instance before another instance is tried."
)
@duration("--timeout", "60s", "Time limit for the start of a response, and between two chunks of a body.")
@duration(
    "--stop-timeout",
    "10s",
    "How long requests in progress may continue after SIGTERM. They are then aborted, and WebSockets are closed with "
    "code 1001.",
)
@duration(
    "--drain-limit", "60s", "How long WebSockets stay open after their instance is drained or deregistered."
)
@setting(
    "--eject-after N",
    click.IntRange(0),
    5,
    "Eject an instance after N consecutive failed requests (broken connection, timeout, 502, 503 or 504); 0: never. "
    "An instance that refuses connections is ejected immediately.",
)
@duration(
    "--eject-time", "1s", "Initial ejection period. It doubles with each ejection, up to 30 times this value."
)
@setting(
    "--eject-share",
    PERCENT,
    "50%",
    "Eject at most this percentage of the instances at a time, not counting those that refuse connections.",
)
@setting(
    "--retry-share",
    PERCENT,
    "20%",
    "Retry at most this percentage of the requests in the last 10 s, in addition to --retry-min.",
)
@setting("--retry-min RATE", click.FloatRange(0), 10.0, "Retries per second that are always allowed.")
@flag(
    "--trust NETWORK",
    "Keep the Forwarded, X-Forwarded-* and X-Real-IP headers from proxies in this network, for example 10.0.0.0/8; "
    "can be repeated. These headers are removed from the requests of other clients.",
    multiple=True,
)
@setting(
    "--max-header BYTES",
    click.IntRange(1024, 1024 * 1024),
    16384,
    "Maximum size of a header or request line; larger requests are rejected with 400.",
)
@switch(
    "--take-over",
    "Listen even if another proxy run by the same user is listening on the address, to replace it without failed "
    "requests. Stop the old proxy afterwards.",
)
@flag(
    "--status-listen [HOST]:PORT",
    "Serve the proxy's state here: / (JSON), /metrics and /ready. Without HOST: all IPv4 addresses. Port 0: any free "
    "port.",
    default=None,
)
@flag(
    "--access-log FILE",
    "Append one line of JSON per request to this file; - is standard output. A rotated file is reopened.",
)
async def builtin(settings: Settings, /, **options: Any) -> int:
    """Run the built-in reverse proxy for HTTP/1.1 and WebSockets. It needs no configuration file.

    Requests are routed by host and path, according to the routes that services announce (`kvctl announce --route`).
    """
    from kvstore.services.routing.builtin.access_log import AccessLog
    from kvstore.services.routing.builtin.balance import Algorithm
    from kvstore.services.routing.builtin.certificates import Certificates
    from kvstore.services.routing.builtin.ejection import EjectionPolicy
    from kvstore.services.routing.builtin.headers import TrustedProxies
    from kvstore.services.routing.builtin.listener import Listener
    from kvstore.services.routing.builtin.proxy import BuiltinProxy
    from kvstore.services.routing.builtin.retry import RetryBudget
    from kvstore.services.routing.builtin.service import Options
    from kvstore.services.routing.builtin.status import StatusServer
    from kvstore.services.routing.builtin.upstreams import Timeouts
    from kvstore.services.routing.routed_reporter import RoutedReporter
    from kvstore.services.routing.setting_warnings import Setting, SettingWarnings
    from kvstore.transport.tls.errors import TlsError

    listen, status_listen = ", ".join(options["listen"]), options["status_listen"]
    address, *more_addresses = dict.fromkeys(
        listen_address("--listen", one, "*") for one in options["listen"]
    )
    status_address = (
        listen_address("--status-listen", status_listen, ALL_IPV4_ADDRESSES) if status_listen else None
    )
    check_key_pair(options, "tls_cert", "tls_key")
    for name in ("timeout", "connect_timeout"):
        if options[name] <= 0:
            refuse(f"--{name.replace('_', '-')}", "must be more than 0")
    eject_s = options["eject_time"]
    try:
        trusted = TrustedProxies(options["trust"])
    except ValueError as error:
        refuse("--trust", str(error))
    try:
        tls = Certificates(options["tls_cert"], options["tls_key"]).context() if options["tls_cert"] else None
    except TlsError as error:
        raise CommandFailed(str(error)) from None
    try:
        access_log = AccessLog(options["access_log"]) if options["access_log"] else None
    except OSError as error:
        refuse("--access-log", f"cannot open {options['access_log']}: {error.strerror}")
    proxy = BuiltinProxy(
        options["service"],
        Options(
            algorithm=Algorithm(options["balance"]),
            zone=options["zone"],
            timeouts=Timeouts(options["connect_timeout"], options["timeout"], options["drain_limit"]),
            ejection=EjectionPolicy(
                options["eject_after"], eject_s, 30 * eject_s, options["eject_share"] / 100
            ),
            retry_budget=RetryBudget(options["retry_share"] / 100, options["retry_min"]),
            trusted=trusted,
        ),
        access_log,
    )
    listener = Listener(
        proxy,
        *address,
        options["stop_timeout"],
        tls,
        options["max_header"],
        options["take_over"],
        more_addresses=more_addresses,
    )
    status = StatusServer(proxy, *status_address) if status_address else None
    reporter = RoutedReporter()
    reason = "the built-in proxy uses only plain HTTP/1.1"
    warnings = SettingWarnings({Setting.TLS: reason, Setting.HTTP2: reason})
    followed = following(
        settings,
        (proxy.update, reporter.update, lambda *_: reporter.settled(), warnings.update),
        reporter.run,
        service=options["service"],
        keep_empty=options["keep_empty"],
        must_be_known=options["take_over"],  # the kernel shares new connections among all who listen
    )
    try:
        async with followed as stopped:
            if stopped.is_set():
                return 0
            if status is not None:
                await start_server(status, status_listen, "status on")
            await start_server(listener, listen)
            await stopped.wait()
        return 0
    finally:
        await listener.stop()
        if status is not None:
            await status.stop()
        if access_log is not None:
            access_log.close()
