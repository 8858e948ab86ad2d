"""kvctl route builtin: runs the built-in reverse proxy."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.commands.route import https
from kvstore.cli.commands.route.shared import (
    FIRST_SET_TIMEOUT_S,
    Work,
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
from kvstore.cli.signals import until_any

if TYPE_CHECKING:
    import ssl

    from kvstore.services.certificates.manager import CertificateManager
    from kvstore.services.routing.builtin.listener import Listener
    from kvstore.services.routing.builtin.proxy import BuiltinProxy
    from kvstore.services.routing.builtin.service import Options
    from kvstore.services.routing.saved_state import SavedFile

ALL_IPV4_ADDRESSES = "0.0.0.0"


@route_command(
    "builtin",
    "\b\nExamples:\n"
    "  kvctl route builtin --listen :80 --access-log -\n"
    "  kvctl route builtin --acme-email admin@shop.example --state-dir /var/lib/kvstore-proxy\n"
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
    "Address to listen on; can be repeated. Without HOST: all IPv4 and IPv6 addresses. Port 0: any free port.  "
    "[default: :80 with --acme-email]",
    multiple=True,
)
@flag(
    "--listen-https [HOST]:PORT",
    "Address at which to serve HTTPS with the certificates in the store; can be repeated. --listen then answers ACME "
    "challenges and redirects to HTTPS.  [default: :443 with --acme-email]",
    multiple=True,
)
@https.certificate_options
@https.state_options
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
    "can be repeated. These headers are removed from the requests of other clients. These proxies are exempt from the "
    "limit on connections per client.",
    multiple=True,
)
@setting(
    "--max-header BYTES",
    click.IntRange(1024, 1024 * 1024),
    16384,
    "Maximum size of a header or request line. All headers together may have four times this size, and at least "
    "64 KiB. Larger requests are rejected with 400.",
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
    from kvstore.services.routing.builtin.proxy import BuiltinProxy
    from kvstore.transport.tls.errors import TlsError

    if options["acme_email"]:
        options |= {
            "listen": options["listen"] or (":80",),
            "listen_https": options["listen_https"] or (":443",),
        }
    if not options["listen"] and not options["listen_https"]:
        raise click.UsageError("Missing option '--listen'.")
    proxy_options, state_dir = _proxy_options(options), https.state_directory(options)
    try:
        access_log = AccessLog(options["access_log"]) if options["access_log"] else None
    except OSError as error:
        refuse("--access-log", f"cannot open {options['access_log']}: {error.strerror}")
    try:
        proxy = BuiltinProxy(options["service"], proxy_options, access_log)
        certificates = https.certificate_manager(options, state_dir) if options["listen_https"] else None
        await _serve(settings, options, _listener(options, proxy, certificates), certificates, state_dir)
    except TlsError as error:
        raise CommandFailed(str(error)) from None
    finally:
        if access_log is not None:
            access_log.close()
    return 0


def _proxy_options(options: Mapping[str, Any]) -> Options:
    """Returns the settings that apply to every service. Raises click.BadParameter."""
    from kvstore.services.routing.builtin.balance import Algorithm
    from kvstore.services.routing.builtin.ejection import EjectionPolicy
    from kvstore.services.routing.builtin.headers import TrustedProxies
    from kvstore.services.routing.builtin.retry import RetryBudget
    from kvstore.services.routing.builtin.service import Options
    from kvstore.services.routing.builtin.upstreams import Timeouts

    for name in ("timeout", "connect_timeout"):
        if options[name] <= 0:
            refuse(f"--{name.replace('_', '-')}", "must be more than 0")
    try:
        trusted = TrustedProxies(options["trust"])
    except ValueError as error:
        refuse("--trust", str(error))
    eject_s = options["eject_time"]
    return Options(
        algorithm=Algorithm(options["balance"]),
        zone=options["zone"],
        timeouts=Timeouts(options["connect_timeout"], options["timeout"], options["drain_limit"]),
        ejection=EjectionPolicy(options["eject_after"], eject_s, 30 * eject_s, options["eject_share"] / 100),
        retry_budget=RetryBudget(options["retry_share"] / 100, options["retry_min"]),
        trusted=trusted,
    )


def _listener(
    options: Mapping[str, Any], proxy: BuiltinProxy, certificates: CertificateManager | None
) -> Listener:
    """Returns the listener for --listen and --listen-https. Raises click.UsageError and TlsError."""
    from kvstore.member.settings.memory import available_bytes
    from kvstore.services.routing.builtin.certificates import Certificates
    from kvstore.services.routing.builtin.listener import Listener

    def parse_addresses(option: str, texts: tuple[str, ...]) -> list[tuple[str, int]]:
        return [*dict.fromkeys(listen_address(option, text, "*") for text in texts)]

    addresses, plain_addresses = parse_addresses("--listen", options["listen"]), []
    tls: ssl.SSLContext | None
    if certificates is not None:
        addresses, plain_addresses = parse_addresses("--listen-https", options["listen_https"]), addresses
        tls = certificates.served.listening_context()
    else:
        https.authority_settings(options)  # rejects the other --acme flags
        if len(set(options["tls_cert"])) > 1:
            click.echo("using the last --tls-cert; pass --listen-https to select one by host name", err=True)
        pairs = https.key_pairs({name: options[name][-1:] for name in ("tls_cert", "tls_key")})
        tls = Certificates(*pairs[0]).context() if pairs else None
    return Listener(
        proxy,
        *addresses[0],
        options["stop_timeout"],
        tls,
        options["max_header"],
        options["take_over"],
        more_addresses=addresses[1:],
        plain_addresses=plain_addresses,
        max_memory_bytes=available_bytes() // 2,
    )


async def _serve(
    settings: Settings,
    options: Mapping[str, Any],
    listener: Listener,
    certificates: CertificateManager | None,
    state_dir: Path | None,
) -> None:
    """Follows the store and serves requests until a signal arrives. Raises CommandFailed."""
    from kvstore.services.routing.routed_reporter import RoutedReporter
    from kvstore.services.routing.saved_state import SavedDirectory, SavedFile
    from kvstore.services.routing.setting_warnings import Setting, SettingWarnings
    from kvstore.shared.routes import RouteTable

    proxy, reporter, status = listener.proxy, RoutedReporter(), None
    if options["status_listen"]:
        from kvstore.services.routing.builtin.status import StatusServer  # aiohttp uses much memory

        status = StatusServer(
            proxy, *listen_address("--status-listen", options["status_listen"], ALL_IPV4_ADDRESSES)
        )
    reason = "the built-in proxy uses only plain HTTP/1.1"
    warnings = SettingWarnings({Setting.TLS: reason, Setting.HTTP2: reason})
    saved_directory = (
        None if state_dir is None else SavedDirectory(state_dir / "directory.json", proxy.update)
    )
    update_callbacks = [
        (saved_directory or proxy).update,
        reporter.update,
        lambda *_: reporter.settled(),
        warnings.update,
    ]
    background_jobs: list[Work] = (
        [reporter.run] if saved_directory is None else [reporter.run, _saving(saved_directory.file)]
    )
    if certificates is not None:
        if state_dir is not None:
            file = SavedFile(state_dir / "certificates.json", certificates.served.dump)
            file.restore(certificates.served.restore)
            certificates.on_change = file.changed
            background_jobs.append(_saving(file))
        certificates.refresh()
        update_callbacks.append(certificates.update)
        background_jobs.append(certificates.run)
        if status is not None:
            status.certificates = lambda: certificates.statuses(proxy.routes or RouteTable())
    store_follower = following(
        settings,
        update_callbacks,
        *background_jobs,
        service=options["service"],
        keep_empty=options["keep_empty"],
        # With --take-over, the kernel divides new connections between the old proxy and this one, so this
        # proxy must know the instances before it listens.
        must_be_known=options["take_over"],
    )
    try:
        async with store_follower as stopped:
            if certificates is not None and proxy.routes is not None:
                await _wait_for_certificates(certificates, stopped)
            if stopped.is_set():
                return
            if saved_directory is not None:
                saved_directory.restore()
            if status is not None:
                await start_server(status, options["status_listen"], "status on")
            await _start(listener, options, certificates)
            await stopped.wait()
    finally:
        await listener.stop()
        if status is not None:
            await status.stop()


def _saving(file: SavedFile) -> Work:
    return lambda _: file.run()


async def _wait_for_certificates(certificates: CertificateManager, stopped: asyncio.Event) -> None:
    """Waits briefly for the store's certificates. Raises CommandFailed if this proxy cannot decrypt them."""
    await until_any(asyncio.sleep(FIRST_SET_TIMEOUT_S), certificates.mirror.listed, stopped)
    if certificates.has_wrong_secret:
        raise CommandFailed("cannot serve HTTPS with this proxy's secret")


async def _start(
    listener: Listener, options: Mapping[str, Any], certificates: CertificateManager | None
) -> None:
    """Opens the ports and prints their addresses. Raises CommandFailed."""
    address_list = ", ".join((*options["listen"], *options["listen_https"]))
    if certificates is None:
        await start_server(listener, address_list)
        return
    from kvstore.services.routing.builtin.plain_http import PlainHttp

    plain_http = PlainHttp(certificates)
    listener.proxy.intercept_plain = plain_http.intercept
    await start_server(listener, address_list, "HTTPS on")
    plain_http.https_port = int(listener.address.rpartition(":")[2])
    if listener.plain_address:
        click.echo(f"listening on {listener.plain_address}")
    certificates.is_listening.set()
