"""kvctl services renew: asks the proxies for a new certificate, and waits for the outcome."""

import asyncio
import contextlib
import json
import time
from dataclasses import dataclass, replace

import click

from kvstore.catalog import instance
from kvstore.catalog.routes import Route, parse_route
from kvstore.cli.commands.services import certificates
from kvstore.cli.commands.services.options import output_format
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import Command, Parsed, Settings, duration, switch
from kvstore.cli.run import with_client
from kvstore.client import Client, Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.client.results import RangeResult
from kvstore.services.certificates import schedule
from kvstore.services.certificates.plain_hosts import https_hosts
from kvstore.services.certificates.records import (
    ROOT,
    Order,
    Records,
    Site,
    covering_names,
    encode,
    supplied_key,
)
from kvstore.services.certificates.status import (
    Status,
    account_of,
    error_lines,
    is_supplied,
    site_of,
    status_of,
)
from kvstore.services.readiness.stored import load, load_routes
from kvstore.shared.durations import age

POLL_S = 0.25
UNATTENDED_MS = 15_000
"""How long an order may be due while no proxy works on any order. A running proxy starts within about a second."""
REPUBLISH_S = 2.5
"""Seconds within which a proxy that still has a withdrawn certificate's files stores it again."""
NO_PROXY = "no proxy orders certificates: start one with --acme-email, or see its log"
STAYS = "the request stays queued"


@click.command(
    "renew",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl services renew shop.example",
)
@click.argument("name", type=Parsed("name", parse_route), required=False)
@duration("--timeout", "3m", "How long to wait for the certificate. The proxies continue afterwards.")
@switch(
    "--replace-supplied",
    "Withdraw the supplied certificate for NAME, which may be a wildcard. Remove its --tls-cert everywhere first.",
)
@switch(
    "--lost-secret",
    "Instead of renewing NAME, discard all certificates and ACME accounts, so that proxies with a new secret can "
    "start. Stop all proxies first.",
)
@switch("--yes", "Confirm --lost-secret.")
@click.pass_obj
def renew(
    settings: Settings,
    name: Route | None,
    timeout: float,
    replace_supplied: bool,
    lost_secret: bool,
    yes: bool,
) -> None:
    """Retry or renew the certificate of a routed host now, and wait for the outcome.

    The current certificate is served until the new one arrives. The CA's rate limits still apply, and every renewal
    counts against them. If no certificate is obtained, the command fails with the reason.
    """
    is_json = output_format(settings) == "json"
    if lost_secret == (name is not None) or (lost_secret and replace_supplied):
        raise bad_arguments("expected either a host name, such as shop.example, or --lost-secret")
    if lost_secret and not yes:
        raise bad_arguments(
            "--lost-secret discards the certificates of all sites: stop all proxies, and add --yes"
        )

    async def run(client: Client) -> str:
        client.caller.wait_once_connected()
        try:
            if name is None:
                await client.delete(ROOT, prefix=True)
                return (
                    "{}" if is_json else "discarded all certificates; start the proxies with the new secret"
                )
            obstacle = await _route_obstacle(client, name.host)
            if replace_supplied:
                await _withdraw(client, name.host)
                if obstacle:
                    return "{}" if is_json else f"{name.host}: nothing is ordered for this name itself"
            elif obstacle:
                raise CommandFailed(obstacle)
            status = await _renew(client, name.host, timeout, keeps_valid=replace_supplied)
        except PermissionDenied:
            raise CommandFailed(
                f"this user must be allowed to read the routes and services, and to write {ROOT}: use root, or a user "
                "with the preset `proxy`"
            ) from None
        text = f"{name.host}: the new certificate {certificates.as_cell(status, _now_ms())}"
        return json.dumps(status.to_json()) if is_json else text

    click.echo(with_client(settings, run))


async def _route_obstacle(client: Client, host: str) -> str:
    """Returns why the routes call for no order for a host, or "" if they call for one."""
    routes = await load_routes(client)
    if not routes.for_host(host):
        return f"no route has the host {host}; `kvctl services routes` lists the routes"
    instances, _ = await load(client, instance.ROOT.encode())
    if host.startswith("*.") or host not in routes.hosts:
        return f"{host} is routed by a wildcard, which needs your own certificate: see --tls-cert"
    if host not in https_hosts(routes, [each for _, each in instances]):
        return f"{host} is served over plain HTTP, and gets no certificate"
    return ""


async def _withdraw(client: Client, name: str) -> None:
    """Removes the supplied certificate for exactly this name from the store. Raises CommandFailed."""
    if not (await client.delete(supplied_key(name))).deleted:
        raise CommandFailed(
            f"no certificate is supplied for {name}; for a wildcard certificate, pass '*.DOMAIN'"
        )
    await asyncio.sleep(REPUBLISH_S)
    if (await client.get(supplied_key(name))).kvs:
        raise CommandFailed(
            f"a proxy still supplies the certificate for {name}: restart it without that --tls-cert"
        )
    click.echo(
        f"{name}: withdrew the supplied certificate, which is served until it is replaced or expires",
        err=True,
    )


async def _renew(client: Client, host: str, timeout_s: float, *, keeps_valid: bool) -> Status:
    """Returns the status of a new certificate, or with `keeps_valid`, of any valid one from the CA. Raises
    CommandFailed."""
    records, now_ms = await _read(client, host), _now_ms()
    if is_supplied(records, host, now_ms):
        raise CommandFailed(
            f"{host} has a supplied certificate: replace the files of --tls-cert and --tls-key to renew it, or remove "
            "those flags and pass --replace-supplied"
        )
    if not (site := site_of(records, host)).authority:
        raise CommandFailed(NO_PROXY)
    old, shown = records.certificate(site).record, ""
    old_chain = "" if keeps_valid and now_ms < old.not_after_ms else old.chain
    request = _Request(site, now_ms + round(timeout_s * 1000), now_ms, account_of(records, site).retry_ms)
    while (issued := records.certificate(site).record).chain in ("", old_chain):
        if request.order is None and await request.submit(client, records):
            records = await _read(client, host)
            continue
        if (progress := request.progress(records, _now_ms())) != shown:
            click.echo(f"{host}: {(shown := progress)}", err=True)
        await asyncio.sleep(POLL_S)
        records = await _read(client, host)
    return Status(site.authority, issued.not_before_ms, issued.not_after_ms, "", 0)


@dataclass
class _Request:
    """One request for a certificate. Times are in milliseconds of Unix time."""

    site: Site
    deadline_ms: int
    active_ms: int  # when a proxy was last seen working on any order
    pause_ms: int  # the end of the account's pause from before the request
    order: Order | None = None  # what submit() has stored

    async def submit(self, client: Client, records: Records) -> bool:
        """Stores the request, and returns True, unless a proxy is working on the name and would overwrite it."""
        if self.site in records.locks:
            return False
        (old, revision), key = records.order(self.site), self.site.key("orders")
        order = schedule.requested(old, _now_ms())
        # A rate limit lasts as long as the CA has said. Only Let's Encrypt's pause can be lifted earlier, with a link.
        if "rateLimited" in old.error and "unpause" not in old.error:
            order = replace(order, retry_ms=max(order.retry_ms, schedule.plausible(old.retry_ms, _now_ms())))
        guards = [Compare.mod_revision(key) == revision, Compare.create_revision(self.site.key("locks")) == 0]
        if (await client.txn(guards, [Op.put(key, encode(order))])).succeeded:
            self.order = order
        return self.order is not None

    def progress(self, records: Records, now_ms: int) -> str:
        """Returns what the request is waiting for. Raises CommandFailed if waiting any longer is pointless."""
        host, order, account = self.site.name, records.order(self.site).record, account_of(records, self.site)
        reason = "".join(error_lines({host: status_of(records, host, now_ms)}, now_ms))
        start_ms = max(schedule.plausible(record.retry_ms, now_ms) for record in (order, account))
        if self.order is not None:
            # An old error stays in its record during the attempt, but only a new failure sets a later time.
            if (order.error and order.retry_ms > self.order.retry_ms) or (
                account.error and account.retry_ms not in (0, self.pause_ms)
            ):
                raise CommandFailed(reason)
            if start_ms > max(now_ms, self.deadline_ms):
                limit = (
                    f"the CA's limits allow no order for {host} for another {age((start_ms - now_ms) / 1000)}"
                )
                raise CommandFailed("; ".join(filter(None, [limit, STAYS, reason])))
        if records.locks:
            self.active_ms = now_ms
        if now_ms > max(self.active_ms, start_ms) + UNATTENDED_MS:
            raise CommandFailed(f"{NO_PROXY}; {STAYS}")
        if self.site in records.locks:
            state = "waiting for the CA"
        elif start_ms > now_ms:
            state = f"paused until {instance.format_time(start_ms)}"
        else:
            state = "queued behind other names" if records.locks else "waiting for a proxy"
        if now_ms >= self.deadline_ms:
            raise CommandFailed(
                f"timed out while {state}; `kvctl services routes` will show the outcome for {host}"
            )
        return state


async def _read(client: Client, host: str) -> Records:
    """Returns the records that concern one host, all at the same revision."""
    prefixes = ["accounts/", "authority", "locks/", f"issued/{host}/", f"orders/{host}/"]
    prefixes += [f"supplied/{name}" for name in covering_names(host)]
    records = Records()
    for result in (
        await client.txn([], [Op.get(ROOT + prefix, prefix=True) for prefix in prefixes])
    ).responses:
        assert isinstance(result, RangeResult)
        for kv in result.kvs:
            with contextlib.suppress(ValueError):  # An invalid value counts as an empty record.
                records.put(kv.key, kv.value, kv.mod_revision)
    return records


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
