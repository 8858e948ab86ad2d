"""The case `container`: compares `kvctl up` with Traefik's Docker provider. Both have their default timing.

Each run starts one product with an empty data directory, and measures four things:

1. The time from `docker run` of a labeled container to the first response with a valid certificate. This includes
   registering an ACME account.
2. The time from a replacement container's listen() to its first response, as the mean of several containers.
   Both products are measured with a HEALTHCHECK of 1 s, and kvstore also with the label `kvstore.check=/` instead.
3. The proportional set size of the product's processes, once the product is idle again.
4. The CPU usage of those processes with 5 and with 50 idle sites. kvstore checks the containers, and Traefik does not.

Everything runs in namespaces without a route to another host, with a private Docker engine and Pebble as the CA. The
case needs root, dockerd, pebble, and python3 and curl in /usr/bin.

In the second measurement, a run is the mean of eight containers, which cover the phases of the HEALTHCHECK's timer
evenly. Traefik's changes are 2 s apart, so its throttling adds no delay.
"""

import asyncio
import contextlib
import http.client
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.routed.proxies import measured_kvctl
from benchmarks.cases.routed.ready import GROUP, HOST
from benchmarks.harness.bench import Bench
from benchmarks.harness.openssl import use_own_configuration
from benchmarks.reports.figures import KVSTORE, Figure
from tools.launcher.hosts import OWN_NAMESPACES, run_shell
from tools.launcher.pebble import Pebble, running_pebble
from tools.launcher.process import Process, ProgramFailed
from tools.launcher.programs import clean_environment, require_program
from tools.launcher.waiting import wait_for

TRAEFIK = "Traefik"
THROTTLE_S = 2.0
"""Seconds for which Traefik delays a change that follows another one. The benchmark leaves that much time between
changes, so the delay is not part of Traefik's results."""
IDLE_S = 10.0
"""Seconds from the first response to measuring memory. The ACME worker of kvstore's proxy has exited by then."""
POLL_S = 0.005
CONTAINERS = 8
"""Containers per run. Each result depends on the phase of a timer, so with fewer, runs differ by a factor of two."""
IDLE_COUNTS = (5, 50)
IDLE_WINDOW_S = 25.0
"""Seconds for which idle CPU usage is measured. The announcer lists all containers once in that time."""
LABELS = {KVSTORE: f"kvstore.route={HOST}", TRAEFIK: f"traefik.http.routers.shop.rule=Host(`{HOST}`)"}
HEALTHCHECK = ["--health-cmd=curl -sf http://127.0.0.1/", "--health-interval=1s", "--health-retries=10"]
OWN_CHECK = ["--label=kvstore.check=/"]
WEB_SERVER = r"""
import contextlib, socket, sys, time
time.sleep(float(sys.argv[1]))
body = b"%f" % time.monotonic()
listener = socket.create_server(("", 80))
response = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
while True:
    with contextlib.suppress(OSError), listener.accept()[0] as connection:
        connection.recv(65536)
        connection.sendall(response)
"""
"""The program of a container. It starts listening after a delay, and responds with the time at which it did."""


def idle_counts(containers: int) -> Sequence[int]:
    """Returns the numbers of idle sites, of which a quick run measures only the first."""
    return IDLE_COUNTS if containers == CONTAINERS else IDLE_COUNTS[:1]


def docker(engine: str, *words: str) -> str:
    return subprocess.check_output([require_program("docker"), f"--host={engine}", *words], text=True).strip()


@contextlib.contextmanager
def running_engine(folder: Path) -> Iterator[str]:
    """Yields the URL of an engine with the image `site`, which runs programs from a mounted /usr."""
    engine, root = f"unix://{folder}/d.sock", folder / "image"
    flags = ["--iptables=false", "--ip6tables=false", f"--host={engine}", f"--pidfile={folder}/d.pid"]
    flags += [f"--data-root={folder}/data", f"--exec-root={folder}/exec"]
    daemon = Process("dockerd", "", [require_program("dockerd"), *flags], folder / "dockerd.log")
    root.mkdir()
    daemon.start()
    try:
        daemon.wait_output("API listen on", 60)
        run_shell(
            f"""ln -s usr/bin usr/lib usr/lib64 {root}
            tar -C {root} -c . | docker --host={engine} import --change='EXPOSE 80' - site >/dev/null"""
        )
        yield engine
    finally:
        daemon.stop()


def start_product(name: str, folder: Path, engine: str, pebble: Pebble) -> Process:
    if name == KVSTORE:
        command = [*measured_kvctl(), "up", f"--dir={folder}/up", f"--engine={engine}", *pebble.flags]
        ready = "all parts are ready"
    else:
        resolver = "--certificatesresolvers.pebble.acme"
        command = [
            require_program("traefik"),
            *("--global.checknewversion=false", "--log.level=INFO"),
            f"--providers.docker.endpoint={engine}",
            *("--entrypoints.web.address=:80", "--entrypoints.web.http.redirections.entrypoint.to=secure"),
            *("--entrypoints.secure.address=:443", "--entrypoints.secure.http.tls.certresolver=pebble"),
            *(f"{resolver}.caserver={pebble.directory_url}", f"{resolver}.email=admin@{HOST}"),
            *(f"{resolver}.storage={folder}/acme.json", f"{resolver}.httpchallenge.entrypoint=web"),
        ]
        ready = "Starting provider *docker.Provider"
    environment = clean_environment() | {"LEGO_CA_CERTIFICATES": str(pebble.server_ca)}
    process = Process(name, "", command, folder / "log", options={"env": environment})
    process.start()
    wait_for(lambda: ready in process.log_tail(), process.log_tail, 60)
    return process


def first_response(pebble: Pebble, product: Process, host: str = HOST) -> float:
    """Repeats an HTTPS request until it succeeds, and returns the number in the response. Raises TimeoutError."""
    trust, deadline = pebble.client_context(), time.monotonic() + 30
    with contextlib.closing(http.client.HTTPConnection(host)) as client:
        while time.monotonic() < deadline:
            try:
                if client.sock is None:
                    with socket.create_connection(("127.0.0.1", 443), 5) as connection:
                        client.sock = trust.wrap_socket(connection, server_hostname=host)
                client.request("GET", "/")
                response = client.getresponse()
                body = response.read()
                if response.status == 200:
                    return float(body)
            except OSError, http.client.HTTPException:
                client.close()
                time.sleep(3 * POLL_S)  # Handshakes take more CPU time than requests.
            time.sleep(POLL_S)
    raise TimeoutError(f"{product.name} did not serve {host}:\n{product.log_tail()}")


def proportional_sizes(pid: int) -> list[int]:
    """Returns the proportional set size in bytes of a process and of each of its descendants."""
    process = Path(f"/proc/{pid}")
    own = int((process / "smaps_rollup").read_text().split("\nPss:")[1].split()[0]) * 1024
    children = [
        int(child_pid) for path in process.glob("task/*/children") for child_pid in path.read_text().split()
    ]
    return [own, *(size for child in children for size in proportional_sizes(child))]


@contextlib.contextmanager
def running_container(engine: str, flags: list[str], delay_s: float) -> Iterator[None]:
    command = ["/usr/bin/python3", "-c", WEB_SERVER, str(delay_s)]
    container = docker(engine, "run", "--detach", "--volume=/usr:/usr:ro", *flags, "site", *command)
    try:
        yield
    finally:
        docker(engine, "rm", "--force", container)


def listening_to_response_ms(
    engine: str, pebble: Pebble, product: Process, flags: list[str], containers: int
) -> float:
    """Starts containers one after another, and returns the mean time from listen() to the first response."""
    latencies_ms = []
    for number in range(containers):
        if product.name == TRAEFIK:
            time.sleep(THROTTLE_S)  # Removing the previous container was a change too.
        # The delays are random, and cover the interval of the HEALTHCHECK evenly.
        with running_container(engine, flags, THROTTLE_S + (number + random.random()) / containers):
            listening_at = first_response(pebble, product)
            latencies_ms.append(1e3 * (time.monotonic() - listening_at))
    print(f"{product.name}: {', '.join(f'{latency:.0f}' for latency in latencies_ms)} ms", file=sys.stderr)
    return mean(latencies_ms)


def idle_cpu_percentages(
    engine: str, pebble: Pebble, product: Process, counts: Sequence[int]
) -> Iterator[float]:
    """Yields the product's CPU usage, in percent of a core, with each number of served sites."""
    with contextlib.ExitStack() as containers:
        for number in range(1, max(counts) + 1):
            label = (
                LABELS[product.name]
                .replace("routers.shop", f"routers.s{number}")
                .replace(HOST, f"s{number}.{HOST}")
            )
            containers.enter_context(running_container(engine, [f"--label={label}"], 0))
            if number in counts:
                for site in range(1, number + 1):
                    first_response(pebble, product, f"s{site}.{HOST}")
                time.sleep(IDLE_S)
                before_s = cpu_s(product.pid)
                time.sleep(IDLE_WINDOW_S)
                yield 100 * (cpu_s(product.pid) - before_s) / IDLE_WINDOW_S


def run_product(name: str, engine: str, pebble: Pebble, folder: Path, containers: int) -> list[float]:
    """Returns the results of one run, in seconds, milliseconds, MiB and percent."""
    product, flags = start_product(name, folder, engine, pebble), [f"--label={LABELS[name]}"]
    try:
        time.sleep(THROTTLE_S)
        started_at = time.monotonic()
        with running_container(engine, flags, 0):
            first_response(pebble, product)
            served_at = time.monotonic()
        latencies_ms = [
            listening_to_response_ms(engine, pebble, product, flags + check, containers)
            for check in ([HEALTHCHECK, OWN_CHECK] if name == KVSTORE else [HEALTHCHECK])
        ]
        time.sleep(max(1.0, served_at + IDLE_S - time.monotonic()))
        memory = sum(proportional_sizes(product.pid)) / 2**20
        idle = list(idle_cpu_percentages(engine, pebble, product, idle_counts(containers)))
    finally:
        product.stop()
    return [served_at - started_at, latencies_ms[0], latencies_ms[-1], memory, *idle]


def main(containers: int, order: list[str]) -> None:
    """Runs the products in this order, and prints their results as JSON. measure() has created the namespaces."""
    run_shell("ip link set lo up")
    results: dict[str, list[list[float]]] = {name: [] for name in LABELS}
    with (
        tempfile.TemporaryDirectory(prefix="kvb-") as path,
        running_engine(Path(path)) as engine,
        running_pebble(Path(path), 80) as pebble,
    ):
        for name in order:
            results[name].append(
                run_product(name, engine, pebble, Path(tempfile.mkdtemp(dir=path)), containers)
            )
    print(json.dumps(results))


async def measure(bench: Bench) -> list[Figure]:
    """Raises ProgramFailed."""
    containers = bench.size(CONTAINERS, 1)
    arguments = [str(containers), *bench.alternate(servers=tuple(LABELS))]
    command = [*OWN_NAMESPACES, sys.executable, "-m", __name__, *arguments]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    output, _ = await process.communicate()
    if process.returncode:
        raise ProgramFailed("the comparison with Traefik failed with the error above; it needs root")
    results = json.loads(output)
    https, probed, checked, memory, *idle = (
        {name: [run[column] for run in runs] for name, runs in results.items()}
        for column in range(len(results[KVSTORE][0]))
    )
    return [
        Figure(GROUP, "container listening to first response, with a HEALTHCHECK of 1 s", "ms", probed),
        Figure(GROUP, "the same, if kvstore has kvstore.check instead", "ms", checked, at_least=0.02),
        Figure(GROUP, "docker run to first HTTPS response of a new site", "s", https),
        Figure(GROUP, "idle memory of kvctl up", "MiB", memory),
        *(
            Figure(GROUP, f"idle CPU usage with {count} containers", "%", usage, limit=3.0)
            for count, usage in zip(IDLE_COUNTS, idle)
        ),
    ]


if __name__ == "__main__":
    use_own_configuration()
    if os.getpid() != 1:
        sys.exit("this module needs its own namespaces: run `python -m benchmarks container`")
    main(int(sys.argv[1]), sys.argv[2:])
