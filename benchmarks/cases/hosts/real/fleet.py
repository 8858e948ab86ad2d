"""A managed cluster of real hosts, and what its operator does and sees."""

import asyncio
import contextlib
import itertools
from collections import Counter

from benchmarks.cases.hosts.real import visitors
from benchmarks.cases.hosts.real.host import KVCTL, POLL_S, RealHost
from kvstore.client import Client, ClientError
from kvstore.hosts import store
from kvstore.hosts.conditions import OK, conditions
from kvstore.hosts.records import STATUSES
from tools.launcher.hosts import CLIENT_ADDRESS, pin_neighbors
from tools.launcher.process import Process, ProgramFailed
from tools.launcher.programs import NO_SLOW_LEADER_TRANSFER, clean_environment

MEMBER_COUNT = 3
APPLICATION_PORT = 8000
ACME_FLAGS = ("--acme-email=first@shop.example", "--acme-directory=https://127.0.0.1:14000/dir")
"""With these flags, the proxies follow the certificate records. No CA is contacted, because all sites are plain."""


class Fleet:
    """`count` hosts, including the member hosts, that run the kvstore in the directory `build`. `stack` stops them."""

    def __init__(self, count, directory, build, stack):
        # Members would have their own cores, so plain hosts get only the CPU time that is left. Without plain hosts,
        # that priority would let a starting member starve the load generator for longer than a TTL.
        nicenesses = [-10 if count > MEMBER_COUNT else 0] * MEMBER_COUNT + [19] * (count - MEMBER_COUNT)
        self.hosts = [RealHost(number, directory, niceness=each) for number, each in enumerate(nicenesses)]
        self.members, self.plain = self.hosts[:MEMBER_COUNT], self.hosts[MEMBER_COUNT:]
        pin_neighbors(self.members, self.plain)
        self.environment = clean_environment() | {"PYTHONPATH": str(build)}
        for name in NO_SLOW_LEADER_TRANSFER:
            del self.environment[name]
        self.outcomes = []
        """What has gone wrong with each request of the present event, or ""."""
        self.conditions = Counter()
        """The number of hosts in each condition, as last seen."""
        self.rejected = set()
        """The names of the hosts that were listed as rejected during the present event."""
        self._directory, self._stack, self._numbers = directory, stack, itertools.count()
        for host in self.hosts:
            stack.callback(host.power_off)

    async def found(self):
        """Starts the member hosts and one site."""
        first, *others = self.members
        first.start(self.environment, f"--address={first.address}", *ACME_FLAGS)
        await first.until(first.is_ready)
        environment = await self.with_token("--member")
        for host in others:
            host.start(environment)
        for host in others:
            await host.until(host.is_ready)
        await first.until(lambda: (first.path / "endpoints").read_text().count(",") == len(others))
        client = Client([host.address for host in self.members], certs_dir=first.path / "identity/admin")
        self.client = await self._stack.enter_async_context(client)
        server = await asyncio.start_server(
            visitors.application, CLIENT_ADDRESS, APPLICATION_PORT, backlog=1024
        )
        self._stack.callback(server.close)
        self.announce(visitors.SERVICE)
        await visitors.until_serving(first)

    async def with_token(self, *flags):
        """Returns the environment of a host that joins with a new token."""
        return self.environment | {"KVCTL_JOIN": max(await self.kvctl("host", "token", *flags), key=len)}

    def announce(self, service):
        """Starts an announcer for the site SERVICE.example. Its long TTL keeps renewals out of the figures."""
        flags = [f"--route={service}.example", f"--address={CLIENT_ADDRESS}:{APPLICATION_PORT}"]
        return self.start_kvctl("announce", service, *flags, "--plain-http", "--ttl=60s")

    async def kvctl(self, *words):
        """Runs an administrator's command, and returns its lines. Raises ProgramFailed."""
        process = self.start_kvctl(*words)
        while process.is_running:  # noqa: ASYNC110 - a thread that waits could not be canceled
            await asyncio.sleep(POLL_S)
        if process.wait_exit():
            raise ProgramFailed(f"kvctl {' '.join(words)} has failed:\n{process.log_tail(1000)}")
        return process.lines

    def start_kvctl(self, *words):
        """Starts an administrator's command outside the hosts, and returns its Process."""
        environment = self.environment | {"KVCTL_CONFIG": str(self.members[0].path / "kvctl.yaml")}
        log_path = self._directory / f"{words[0]}-{next(self._numbers)}.log"
        process = Process(words[0], "", [*KVCTL, *words], log_path, options={"env": environment})
        process.start()
        self._stack.callback(process.close)
        return process

    async def leader(self):
        """Waits for a leader, and returns its host and its status."""
        for host in itertools.cycle(self.members):
            with contextlib.suppress(ClientError):
                status = await self.client.status(host.address)
                if status.leader == status.member_id:
                    return host, status
            await asyncio.sleep(POLL_S)

    async def until_ok(self, after_revision=0):
        """Waits until every host is listed as ok, with a status that it has written after this revision."""
        while True:
            with contextlib.suppress(ClientError):
                listed = conditions(await store.load(self.client))
                self.conditions = Counter(each.condition for each in listed)
                self.rejected |= {each.host.name for each in listed if each.condition == "rejected"}
                if self.conditions == {OK: len(self.hosts)}:
                    statuses = await self.client.get(STATUSES, prefix=True)
                    if all(kv.mod_revision > after_revision for kv in statuses.kvs):
                        return
            await asyncio.sleep(1)
