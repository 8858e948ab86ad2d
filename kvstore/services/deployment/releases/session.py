"""Connects to a project's hosts, holds its lock, and reads its state."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable

from kvstore.catalog.instance import ROOT
from kvstore.services.deployment.releases import history
from kvstore.services.deployment.releases.errors import DeployFailed, HostDown
from kvstore.services.deployment.releases.host import Host
from kvstore.services.deployment.releases.plan import Action, Request
from kvstore.services.deployment.releases.project import LOCAL, Placement
from kvstore.services.deployment.releases.state import State, Traffic
from kvstore.services.deployment.releases.store import Busy, Store

CONCURRENT_HOSTS = 16
"""How many hosts are worked on concurrently. Each needs a few local processes."""
_TRAFFIC = f"--prefix {ROOT}"


class Session:
    """The connections of one run. Methods raise DeployFailed."""

    def __init__(self, request: Request, placement: Placement, show: Callable[[str], None]) -> None:
        self.request, self.placement, self.show = request, placement, show
        self.project = placement.project
        self._skipped = set(map(placement.find, request.skipped))
        self._hosts = [Host(name, self.project) for name in placement.hosts if name not in self._skipped]
        self._store: Store | None = None
        self.state = State(self.project)  # the latest result of observe()
        self.tolerates_dead_hosts = request.action is Action.ROLL_BACK

    @property
    def hosts(self) -> list[Host]:
        """The hosts that take part."""
        return [host for host in self._hosts if not host.is_down]

    @property
    def absent_hosts(self) -> list[str]:
        return [*sorted(self._skipped), *(host.name for host in self._hosts if host.is_down)]

    @property
    def store(self) -> Store:
        assert self._store is not None, "lock() comes first"
        return self._store

    @property
    def has_lock(self) -> bool:
        return self._store is not None and not self._store.reader.done() and not self._store.host.is_down

    async def each[T](
        self, step: Callable[[Host], Awaitable[T]], hosts: Iterable[Host] | None = None
    ) -> dict[str, T]:
        """Runs a step on several hosts concurrently, and returns the results by host. All hosts finish before a
        failure is raised, so that nothing changes during the cleanup."""
        slots, results, failures = asyncio.Semaphore(CONCURRENT_HOSTS), {}, []

        async def run(host: Host) -> None:
            try:
                async with slots:
                    results[host.name] = await step(host)
            except HostDown as error:
                host.is_down = True
                if self.tolerates_dead_hosts:
                    self.show(f"Warning: {error}")
                else:
                    failures.append(str(error))
            except DeployFailed as error:
                failures.append(str(error))

        chosen = self.hosts if hosts is None else list(hosts)
        async with asyncio.TaskGroup() as group:
            for host in chosen:
                group.create_task(run(host))
        if failures:
            raise DeployFailed("\n".join(sorted(failures)))
        return {host.name: results[host.name] for host in chosen if host.name in results}

    async def connect(self) -> None:
        if not self._hosts:
            raise DeployFailed("all hosts are skipped: omit a --skip")
        await self.each(Host.connect)
        if not self.hosts:
            raise DeployFailed("no host responds")
        managed = [host for host in self.hosts if host.id]
        for host in managed:
            if host.cluster != managed[0].cluster:
                raise DeployFailed(
                    f"{managed[0].name} and {host.name} belong to different clusters: correct x-hosts"
                )
            if (twin := next(other for other in managed if other.id == host.id)) is not host:
                raise DeployFailed(
                    f"{twin.name} and {host.name} are the same host: use one name in all x-hosts"
                )

    def retry_hosts(self, names: Collection[str]) -> None:
        """Lets hosts take part again, although a command for them has failed."""
        for host in self._hosts:
            host.is_down &= host.name not in names

    def advice_on_dead_hosts(self) -> str:
        """Returns what to do about the hosts that have not responded, or ""."""
        names = [host.name for host in self._hosts if host.is_down]
        if not names or names == [LOCAL]:
            return ""
        check = f"Check that `ssh ssh://{names[0]} docker ps` works without a prompt."
        if not self.hosts:
            return check
        return f"{check} To continue without it, pass {' '.join(f'--skip {name}' for name in names)}."

    async def lock(self, *, only_reads: bool = False) -> None:
        """Takes the project's lock on the first host that can. A dry run and `only_reads` only open the shell."""
        await self.close()
        name, failures = "" if only_reads or self.request.is_dry_run else history.ROOT + self.project, []
        if not (members := [host for host in self.hosts if host.has_member or not host.id]):
            raise DeployFailed(
                "only a member host may record a deployment, and none takes part: add one to the top-level x-hosts. "
                "Services with their own x-hosts do not run there"
            )
        for host in members:
            try:
                try:
                    self._store = await Store.open(host, name)
                except Busy:
                    self.show(f"waiting for another deployment of {self.project}")
                    self._store = await Store.open(host, name, waits=True)
            except DeployFailed as error:
                failures.append(str(error))
                continue
            # If this process is killed, a Compose that it has started keeps the next run waiting.
            for each in self._hosts:
                each.inherited = [self._store.descriptor]
            return
        raise DeployFailed("\n".join(["cannot take the lock; see `kvctl status` on the hosts", *failures]))

    async def close(self) -> None:
        store, self._store = self._store, None
        for host in self._hosts:
            host.inherited = ()
        if store is not None:
            await store.close()

    async def read_traffic(self) -> Traffic:
        (keys,) = await self.store.get(_TRAFFIC)
        return Traffic.from_keys(keys)

    async def observe(self) -> State:
        containers = [one for found in (await self.each(Host.containers)).values() for one in found]
        found, traffic = await self.store.get(history.ROOT + self.project, _TRAFFIC)
        stored = history.decode_history(self.project, *found.values()) if found else history.History()
        self.state = State(self.project, stored, Traffic.from_keys(traffic), containers)
        return self.state

    async def shift(self, service: str, tag: str, percent: float) -> None:
        await self.store.kvctl("services", "shift", service, f"--tag={tag}", f"--share={percent}%")

    async def remove_splits(self, services: Iterable[str]) -> None:
        for service in services:
            await self.store.kvctl("services", "shift", service, "--undo")

    async def record(self, new: history.History) -> None:
        await self.store.kvctl("put", history.ROOT + self.project, history.encode(new))
