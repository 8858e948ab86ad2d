"""However a record was written, it neither hides nor breaks another service, and its text stays text."""

import asyncio
import json
import random

import dns.asyncquery
import dns.message
import pytest

from kvstore.catalog.instance import ROOT, Instance, encode
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.client import Client
from tests.support.http import fetch
from tests.support.programs import run_kvctl
from tests.support.routing import sites
from tests.support.routing.site_proxies import PooledHaproxy
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import until

STORES = ("kvstore",)
TEXTS = ["", "\x1b[2J\n", "\ud800", "é\u202e", "x" * 300, "{{ 1 }}", "a b", "\0"]
ODD = {
    "address": [
        *(
            "db.example..:80",
            "db.example.:80",
            "a" * 63 + ".x:1",
            "[::ffff:1.2.3.4]:1",
            "[fd00::1%\x1b[2J]:1",
        ),
        *(".".join(["a" * 62] * 4) + ":1", "xn--:1", "0x7f.1:1", "_:1", "10.0.0.1:0080", *TEXTS),
    ],
    "since": ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z", "2026-01-01", 1e99],
    "held_until": ["0001-01-01T00:00:00+23:00", "9999-12-31T23:59:59-23:00"],
    "weight": [0, 256, -1, 1.5, True],
    "state": ["failed", "starting", "draining", *TEXTS],
    "protocol": ["grpc", "https", "h2c", "other"],
    "route_options": [{"sticky": True, "sticky_salt": text} for text in TEXTS]
    + [{"redirect_to": "\x1b[2J"}, []],
    "guard": [{"interface": text, "boot": text} for text in TEXTS] + [{"namespace": -1}],
    **{name: [[text] for text in TEXTS] for name in ("tags", "routes")},
    **dict.fromkeys(("zone", "host", "name", "check", "answer", "container_id"), TEXTS),
}


def odd_records(rng):
    """Yields keys and values. Each has a service of its own, with a name on either side of the good service's."""
    cases = [(name, value) for name, values in ODD.items() for value in values]
    for number, (field, value) in enumerate(cases):
        service = f"{rng.choice('az')}{number}"
        fields = {"version": 1, "service": service, "id": "i", "address": "10.0.0.1:80", field: value}
        if field in ("check", "answer"):
            fields["state"] = "failed"
        yield f"{ROOT}{service}/i".encode(), json.dumps(fields)
    for name in (
        b"\x1b[2J",
        b"\xff",
        b"a/\x1b[2J",
        b"a/\xff/drain",
        b"\xff/i/drain",
        b"\x1b[2J/i/drain",
        b"a/b/c/d",
    ):
        yield ROOT.encode() + name, "\x1b[2J"
        yield ROUTES_ROOT.encode() + name, "\x1b[2J"


def assert_is_text(output):
    assert b"\x1b[2J" not in output and b"Traceback" not in output, output.decode(errors="replace")


@pytest.fixture
async def endpoint(store):
    good = Instance("good", "i", "10.0.0.9:80")
    async with Client(store.endpoint) as client:
        records = [*odd_records(random.Random(1)), (good.key, encode(good))]
        await asyncio.gather(*(client.put(key, value) for key, value in records))
    return store.endpoint


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["services", "services -w json", "services routes", "status", "status -w json", "top --once"]
)
async def test_commands(endpoint, words):
    _, out, err = await asyncio.to_thread(run_kvctl, [f"--endpoints={endpoint}", *words.split()])
    assert_is_text(out + err)
    assert b"Error" not in err
    assert b"good" in out or words in ("services routes", "top --once")


async def test_prometheus_targets(endpoint):
    assert "10.0.0.9:80" in (await asyncio.to_thread(fetch, f"http://{endpoint}/prometheus/targets"))[1]


@pytest.mark.slow
@pytest.mark.parametrize("router", ["dns", "template", "builtin", "traefik", "xds"])
async def test_routers(endpoint, router, tmp_path):
    port, status_port = free_ports(2)
    template, rendered, log = tmp_path / "template", tmp_path / "rendered", tmp_path / "log"
    template.write_text("{{ services }}")

    async def resolves():
        query = dns.message.make_query("good.svc.local", "A")
        try:
            return (await dns.asyncquery.udp(query, "127.0.0.1", 0.5, port)).answer
        except OSError, dns.exception.Timeout:
            return False

    async def is_listed():
        return "10.0.0.9:80" in (await asyncio.to_thread(fetch, f"http://127.0.0.1:{status_port}/"))[1]

    def is_running():
        return b"good" in log.read_bytes()

    listen = f"--listen=127.0.0.1:{port}"
    flags, has_good = {
        "dns": ([listen, "--zone=svc.local"], resolves),
        "template": (
            [str(template), f"--output={rendered}"],
            lambda: rendered.exists() and "10.0.0.9" in rendered.read_text(),
        ),
        "builtin": ([listen, f"--status-listen=127.0.0.1:{status_port}"], is_listed),
        "traefik": ([], is_running),
        "xds": ([listen], is_running),
    }[router]
    with log.open("wb") as output:
        command = [*KVCTL, f"--endpoints={endpoint}", "route", router, *flags]
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
        try:
            await until(has_good, f"the good service at the router {router}")
        finally:
            process.terminate()
            await process.wait()
    assert_is_text(log.read_bytes())


@pytest.mark.slow
async def test_haproxy(env, endpoint, tmp_path):
    async with Client(endpoint) as client:
        # HAProxy gets only the services that have a route.
        for number, address in enumerate(ODD["address"]):
            fields = {"version": 1, "service": f"odd{number}", "id": "i", "address": address}
            await client.put(f"{ROOT}odd{number}/i", json.dumps(fields | {"routes": [f"odd{number}.test"]}))
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    await proxy.route()
    async with sites.all_sites(endpoint):
        await sites.check_matching(proxy.url, [case for case in sites.CASES if isinstance(case[2], str)])
