"""Measures the idle leader under two other loads, with which the simulated hosts are compared."""

import asyncio
import contextlib
import itertools
import json

from benchmarks.cases.hosts.real.host import KVCTL
from benchmarks.cases.hosts.simulated.generator import LoadGenerator
from benchmarks.cases.hosts.simulated.worker import NAME, instances_of
from kvstore.catalog.instance import ROOT
from kvstore.client import Client, ClientError
from kvstore.member.api.services.readiness import AnnouncementLoad
from kvstore.shared.certs_layout import CA_CERT, MEMBER_CERT, MEMBER_KEY
from tools.launcher.process import Process

ETCD_PORT, ETCD_PEER_PORT, ETCD_HTTP_PORT = 12379, 12380, 12381
POLL_S = 0.5


async def start_real_hosts(fleet, options, directory, stack):
    """Joins the fleet's plain hosts, each with a proxy and the instances of a simulated host. Returns the process ID
    of the leader."""
    environment = await fleet.with_token()
    for number, host in enumerate(fleet.plain):
        host.start(environment)
        await host.until(host.is_ready)
        services = [
            {"service": one.service, "id": one.id, "address": one.address, "check": "none"}
            for one in instances_of(number, options.instances)
        ]
        (folder := directory / f"{host.name}-services").mkdir()
        (folder / "all.yaml").write_text(json.dumps({"services": services}))
        command = [*host.enter, *KVCTL, "announce", "folder", str(folder)]
        settings = {"env": fleet.environment | {"KVCTL_CONFIG": str(host.path / "kvctl.yaml")}}
        process = Process("announcer", "", command, folder.with_suffix(".log"), options=settings)
        process.start()
        stack.callback(process.close)
    await fleet.until_ok()
    await _until_stored(fleet.client, options)
    leader, _ = await fleet.leader()
    return (await leader.part("member"))["pid"]


async def start_etcd(fleet, options, directory, stack):
    """Replaces the members by etcd, with their certificates, and gives each simulated instance a lease with the TTL
    that kvstore grants. Returns the process ID of the leader, and the load generator."""
    peers = ",".join(f"{host.name}=https://{host.address}:{ETCD_PEER_PORT}" for host in fleet.members)
    processes = {}
    for host in fleet.members:
        host.power_off()
        certs, url = host.path / "identity/member", f"https://{host.address}"
        flags = {"name": host.name, "data-dir": directory / f"{host.name}-etcd", "initial-cluster": peers}
        flags |= dict.fromkeys(["listen-client-urls", "advertise-client-urls"], f"{url}:{ETCD_PORT}")
        flags |= dict.fromkeys(["listen-peer-urls", "initial-advertise-peer-urls"], f"{url}:{ETCD_PEER_PORT}")
        flags["listen-client-http-urls"] = (
            f"{url}:{ETCD_HTTP_PORT}"  # Otherwise, gRPC over TLS is much slower.
        )
        for side in ("", "peer-"):
            files = {"cert-file": MEMBER_CERT, "key-file": MEMBER_KEY, "trusted-ca-file": CA_CERT}
            flags |= {side + name: certs / file for name, file in files.items()}
            flags[f"{side}client-cert-auth"] = "true"
        command = [*host.enter, options.etcd, *(f"--{name}={value}" for name, value in flags.items())]
        process = processes[host.address] = Process("etcd", "", command, directory / f"{host.name}-etcd.log")
        process.start()
        stack.callback(process.close)
    endpoints = [f"{address}:{ETCD_PORT}" for address in processes]
    client = await stack.enter_async_context(
        Client(endpoints, certs_dir=fleet.members[0].path / "identity/admin")
    )
    leader = await _leader(client, endpoints)
    ttl_ms = max(2000, AnnouncementLoad().ttl_ms(options.hosts * (options.instances + 1), 0.0))
    generator = LoadGenerator(
        fleet, options, directory, stack, leader=leader, port=ETCD_PORT, etcd_ttl_ms=ttl_ms
    )
    await _until_stored(client, options)
    generator.start_watches()
    return processes[leader].pid, generator


async def _leader(client, endpoints):
    """Waits for a leader, and returns its address."""
    for endpoint in itertools.cycle(endpoints):
        with contextlib.suppress(ClientError):
            status = await client.status(endpoint)
            if status.leader == status.member_id:
                return endpoint.partition(":")[0]
        await asyncio.sleep(POLL_S)


async def _until_stored(client, options):
    count = 0
    while count < options.hosts * options.instances:
        await asyncio.sleep(POLL_S)
        count = (await client.get(ROOT + NAME, prefix=True, count_only=True)).count
