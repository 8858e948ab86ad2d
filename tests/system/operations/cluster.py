"""The hosts and the application of a walk, and what an operator can do with them and observe of them."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from kvstore.client import ClientError, Unreachable
from kvstore.client.sync import Client
from tests.compat.released.secure_cluster import Installation
from tests.system.operations import checks
from tests.system.operations.application import ORDERS, Application, serves_site
from tests.system.operations.checks import Listed, LostWrite, Outage, Probe, TwoClusters, Violation
from tests.system.operations.hosts import Host, Result, Transcript, reason
from tests.system.operations.model import Model

SETTLE_S = 60.0
"""The seconds that the cluster gets to react. A failing archive takes the longest to show, about 30 s."""
PATIENCE_S = 10.0
"""The seconds for which the operator waits for a command while a link is slow."""
POLL_S, POLL_MAX_S = 0.2, 3.0


@dataclass(frozen=True)
class Backup:
    """The location of a backup, and what a restore must bring back."""

    source: str
    acknowledged: dict[str, int]
    identity: Path
    is_full: bool


def eventually[T](check: Callable[[], T], timeout_s: float = SETTLE_S) -> T:
    """Repeats a check until it raises no Violation, and returns its result. The pauses grow, to save CPU time."""
    deadline, pause_s = time.monotonic() + timeout_s, POLL_S
    while True:
        is_last = time.monotonic() > deadline
        try:
            return check()
        except TwoClusters, LostWrite:
            raise
        except Violation:
            if is_last:
                raise
        time.sleep(pause_s)
        pause_s = min(1.3 * pause_s, POLL_MAX_S)


class Cluster:
    """All hosts that a walk has created, including those that are off."""

    def __init__(self, installation: Installation) -> None:
        self.directory = installation.directory
        self.transcript = Transcript(self.directory / "commands.sh")
        self.hosts: dict[int, Host] = {}
        self.application = Application(self.directory, lambda: list(self.running().values()))
        self.snapshot: Backup | None = None
        self.archive_url = ""
        self._installation = installation

    def add_host(self, number: int, model: Model) -> Host:
        self.hosts[number] = Host(number, number in model.proxies, self._installation, self.transcript)
        return self.hosts[number]

    def running(self) -> dict[int, Host]:
        return {number: host for number, host in self.hosts.copy().items() if host.is_on}

    def operator(self, model: Model, avoiding: Iterable[int] = ()) -> Host:
        """Returns the member host on which the operator works."""
        return self.hosts[min(model.dependable.difference(avoiding) or model.dependable)]

    # Commands

    def run(self, host: Host, *words: str) -> str:
        """Runs a command that must succeed, and returns its stdout."""
        return self.despite_slow_links(lambda **limit: succeeded(host.kvctl(*words, **limit), host, *words))

    def despite_slow_links[T](self, action: Callable[..., T]) -> T:
        """Runs an action that may fail while a link is slow. It must then succeed while the link is fast."""
        slow = [host for host in self.running().values() if host.is_slow]
        if slow:
            with contextlib.suppress(Outage):
                return action(timeout_s=PATIENCE_S)
        self.speed_up(slow)
        result = action()
        for host in slow:
            host.set_slow(True)
        return result

    def speed_up(self, hosts: Iterable[Host]) -> None:
        """Repairs slow links, and waits until their members have caught up."""
        for host in hosts:
            host.set_slow(False)
            self.ask(host, lambda client: client.get(ORDERS))

    def ask[T](self, host: Host, request: Callable[[Client], T]) -> T:
        """Sends a request of the application to one member, as soon as that member can process it."""

        def attempt() -> T:
            try:
                with self.application.client(host) as client:
                    return request(client)
            except ClientError as error:
                raise Outage(f"the member of {host.name} fails: {error}") from None

        return eventually(attempt)

    def give_tokens(self, operator: Host, hosts: Iterable[Host], *flags: str) -> None:
        token = self.run(operator, "host", "token", *flags)
        for host in hosts:
            self.transcript.add(f"echo TOKEN >{host.token_file.name}")
            host.token_file.write_text(token)

    # Observations

    def host_list(self, host: Host) -> dict[int, Listed]:
        rows = json.loads(succeeded(host.query("host", "list", "-wjson"), host, "host", "list"))
        return {_number(row["name"]): Listed(row["role"], row["condition"]) for row in rows}

    def probe(self) -> dict[int, Probe]:
        """Asks every running host directly, whether or not it should have a member, and checks properties 1 and 2."""
        hosts = self.running()
        probes = {number: Probe() for number in hosts}
        with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
            clients = list(pool.map(self._write, hosts.values(), probes.values()))
            for client in filter(None, clients):
                stack.enter_context(contextlib.closing(client))
            acknowledged = self.application.acknowledged.copy()
            list(pool.map(self._read, hosts.values(), clients, probes.values()))
        checks.one_cluster(probes)
        checks.no_lost_write(probes, acknowledged)
        return probes

    def _write(self, host: Host, probe: Probe) -> Client | None:
        """Tries a write, and returns a client that the member accepts. Earlier certificates are tried too, because a
        member that was left behind may trust only an earlier CA."""
        for identity in dict.fromkeys(reversed(self.application.identities)):
            client = self.application.client(host, identity)
            try:
                probe.written = self.application.write(client)
            except ClientError as error:
                probe.error = probe.error or str(error)
                if isinstance(error, Unreachable):
                    client.close()
                    if error.by_tls:
                        continue
                    return None
            return client
        return None

    def _read(self, host: Host, client: Client | None, probe: Probe) -> None:
        probe.serves_site = host.has_proxy and serves_site(host)
        if client is None:
            return
        try:
            probe.is_learner = client.status().is_learner
            probe.keys = frozenset(
                kv.key.decode() for kv in client.get(ORDERS, prefix=True, keys_only=True).kvs
            )
            probe.listed_members = {_number(member.name): member.is_learner for member in client.members()}
        except ClientError as error:
            probe.error = str(error)
            return
        # Without an archive in the walk so far, no member can have this metric.
        metrics = self.application.metrics(host) if self.archive_url else ""
        if match := re.search(r"^kvstore_archive_behind_seconds (\S+)", metrics, re.MULTILINE):
            probe.archive_delay_s = float(match[1])


def succeeded(result: Result, host: Host, *words: str) -> str:
    """Returns the stdout of a command. Raises Outage if the command has failed."""
    if result.returncode:
        raise Outage(
            f"`kvctl {' '.join(words)}` exits with {result.returncode} on {host.name}: {reason(result)}"
        )
    return result.stdout


def _number(name: str) -> int:
    """Returns the number in the name of a host or member, or 0 for a member that has not started yet."""
    match = re.match(r"host(\d+)", name)
    return int(match[1]) if match else 0
