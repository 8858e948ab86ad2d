"""Measures the CPU time of one member, with its child processes, for the requests of a Kubernetes control plane.

The member has kubeadm's flags, including mutual TLS. The time to open the connections is not included.

kubeadm's flags lack --listen-client-http-urls, so etcd serves the requests on its slower, shared TLS port.
"""

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.workloads.kubernetes_mix import RECORDED_REQUESTS, generate
from benchmarks.cases.workloads.kubernetes_replay import Replay
from benchmarks.cases.workloads.usage import wait_until_idle
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from benchmarks.reports.sections import HEADLINE
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import READY_MESSAGE
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs

SEED = 1
START_S = 60.0
KUBEADM_FLAGS = (
    "--client-cert-auth",
    "--snapshot-count=10000",
    "--experimental-watch-progress-notify-interval=5s",
)


async def measure(bench: Bench) -> list[Figure]:
    waves = list(generate(SEED, bench.size(RECORDED_REQUESTS, 2_560)))
    values: dict[str, list[float]] = {KVSTORE: [], ETCD: []}
    for server in bench.alternate():
        async with control_plane(bench.program(server), bench.folder) as (pid, replay):
            before = cpu_s(pid)
            await replay.run(waves)
            await replay.commit()
            await wait_until_idle(pid)
            values[server].append(cpu_s(pid) - before)
        bench.say(f"{server}: {values[server][-1]:.2f} s of CPU time, {replay.event_count:,} events verified")
    return [
        Figure(
            HEADLINE, "CPU time for a Kubernetes control plane, one member, mTLS", "s", values, at_least=0.35
        )
    ]


@contextlib.asynccontextmanager
async def control_plane(program: str, parent: Path) -> AsyncIterator[tuple[int, Replay]]:
    """Starts a member, and yields its process ID and a replay that is connected to it."""
    with tempfile.TemporaryDirectory(dir=parent) as name:
        folder = Path(name)
        authority = Authority(folder)
        client = authority.issue("client", cn="kube-apiserver-etcd-client")
        tls = client_context(authority.cert)
        tls.load_cert_chain(client.cert, client.key)
        tls.set_alpn_protocols(["h2"])
        client_port, peer_port = free_ports(2)
        endpoint, peer_url = f"127.0.0.1:{client_port}", f"http://127.0.0.1:{peer_port}"
        command = [
            *(program, f"--data-dir={folder / 'data'}", f"--initial-cluster=default={peer_url}"),
            *(f"--listen-client-urls=https://{endpoint}", f"--advertise-client-urls=https://{endpoint}"),
            *(f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
            *(*authority.issue("server").flags(), f"--trusted-ca-file={authority.cert}", *KUBEADM_FLAGS),
        ]
        async with Programs() as programs:
            member = await programs.start("member", command)
            await member.wait_line(READY_MESSAGE, START_S)
            with contextlib.closing(Replay()) as replay:
                await replay.connect(endpoint, tls)
                yield member.pid, replay
