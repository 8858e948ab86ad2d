"""kvctl route dns: runs a DNS server for the ready instances."""

import random

import click

from kvstore.cli.commands.route.shared import (
    following,
    keep_empty_option,
    listen_address,
    optional_services_option,
    route_command,
    start_server,
)
from kvstore.cli.options import Parsed, Settings, flag, setting
from kvstore.shared.durations import in_whole_units
lazy from kvstore.services.routing.dns_directory import DirectoryZone
lazy from kvstore.services.routing.dns_server import DnsServer
lazy from kvstore.services.routing.route_pools import RoutePools
lazy from kvstore.services.routing.setting_warnings import NO_ROUTE_OPTIONS, SettingWarnings


def _ttl_s(text: str) -> int:
    return int(click.IntRange(0, 3600).convert(int(in_whole_units(text, "s")), None, None))


@route_command(
    "dns",
    "\b\nExamples:\n"
    "  kvctl route dns --zone kv.internal --listen 127.0.0.1:5353\n"
    "  kvctl route dns --service web --zone kv.internal --listen 127.0.0.1:5353\n"
    "  dig @127.0.0.1 -p 5353 web.kv.internal A\n"
    "  dig @127.0.0.1 -p 5353 _web._tcp.kv.internal SRV",
)
@optional_services_option
@keep_empty_option
@flag("--zone NAME", "DNS zone to serve. The DNS name of a service is SERVICE.NAME.", required=True)
@flag("--listen HOST:PORT", "Address to listen on, UDP and TCP. Port 0: any free port.", required=True)
@setting(
    "--ttl",
    Parsed("seconds", _ttl_s),
    0,
    "How long clients may cache an answer, in seconds, up to 3600; 0: not at all.",
)
async def dns(
    settings: Settings, /, service: tuple[str, ...], keep_empty: float, zone: str, listen: str, ttl: int
) -> int:
    """Answer DNS queries (A, AAAA, SRV) with the instances that are ready.

    While the store is unavailable, it answers with the last known instances. --listen 0.0.0.0:PORT listens on
    every IPv4 address of the host, and [::]:PORT on every IPv6 address as well.
    """
    host, port = listen_address("--listen", listen)
    try:
        dns_zone = DirectoryZone(zone, service, ttl_s=ttl, random=random.Random())
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    server = DnsServer(dns_zone.answer, host, port)
    updates = [RoutePools(dns_zone.update, always=True).update, SettingWarnings(NO_ROUTE_OPTIONS).update]
    try:
        async with following(settings, updates, service=service, keep_empty=keep_empty) as stopped:
            await start_server(server, listen)
            await stopped.wait()
        return 0
    finally:
        await server.stop()
