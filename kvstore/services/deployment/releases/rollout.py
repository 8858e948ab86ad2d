"""Starts, watches and removes the containers of a release on the hosts."""

import asyncio
import functools
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from kvstore.services.deployment.releases.containers import Container
from kvstore.services.deployment.releases.errors import DeployFailed, HostDown
from kvstore.services.deployment.releases.host import Host
from kvstore.services.deployment.releases.plan import migration_host
from kvstore.services.deployment.releases.progress import Obstacle, Replicas, worker_obstacles
from kvstore.services.deployment.releases.project import LOCAL, Release, Role, retired_workers
from kvstore.services.deployment.releases.session import Session

STORE_POLL_S = 0.5
ENGINE_POLL_S = 2.5
"""The seconds between two inspections of a host's containers, each of which costs two SSH logins."""
QUIET_S = 5.0
"""The seconds for which a wait is not explained, because every start takes a moment."""

Releases = Mapping[str, Release]
"""The parts of a release, by host."""


class Rollout:
    """The work on the containers in one run. Methods raise DeployFailed."""

    def __init__(self, session: Session) -> None:
        self._session, self._show = session, session.show
        self._replicas, self._show_once = Replicas(), functools.cache(session.show)
        self._saved: dict[str, dict[str, Release]] = {}  # by host and tag
        self.has_changed_workers = False
        self.running_migration = ""  # names the container of a migration that has not been seen to exit

    async def read_saved(self) -> None:
        self._saved = await self._session.each(Host.saved_releases)

    def saved(self, tag: str) -> dict[str, Release]:
        names = [host.name for host in self._session.hosts]
        return {name: self._saved[name][tag] for name in names if tag in self._saved[name]}

    def _hosts(self, names: Collection[str]) -> list[Host]:
        return [host for host in self._session.hosts if host.name in names]

    async def _containers(self, host: Host) -> list[Container]:
        return [
            one
            for one in await host.containers()
            if one.project == self._session.project and not one.is_one_off
        ]

    async def prepare(self, tag: str, releases: Releases) -> Releases:
        """Pulls the images, and saves the release. Returns it in the form in which it is applied."""

        async def step(host: Host) -> Release:
            release = releases[host.name]
            if release.local:
                self._show(f"{host.name}: pulling {', '.join(release.images)}")
                await _pull(host, release)
            ids = await host.image_ids(release.images)
            if missing := set(release.images) - ids.keys():
                raise DeployFailed(
                    f"{host.name} has no image {min(missing)}: load it, or change its pull_policy"
                )
            release = self._saved[host.name][tag] = replace(release, image_ids=ids)
            await host.save(tag, release)
            return release.pinned(ids)

        return await self._session.each(step)

    async def load(self, tag: str) -> Releases:
        """Returns a saved release with the images that it had, for the hosts that have it."""
        releases = self.saved(tag)

        async def step(host: Host) -> Release:
            release = releases[host.name]
            ids = await host.image_ids(release.images)
            for name, wanted in release.image_ids.items():
                if ids.get(name) != wanted and not await host.image_ids([wanted]):
                    self._show(f"{host.name}: pulling {name}")
                    await host.docker("pull", "--quiet", "--", name)
                    ids |= await host.image_ids([name])
                    if ids.get(name) != wanted:
                        raise DeployFailed(
                            f"{host.name} no longer has the image of {tag}, and {name} has changed: deploy the "
                            "version that you want instead"
                        )
            return release.pinned(ids)

        if not releases:
            raise DeployFailed(f"no host has the settings of {tag}: deploy the version that you want instead")
        return await self._session.each(step, self._hosts(releases))

    async def start_dependencies(self, releases: Releases) -> None:
        async def step(host: Host) -> None:
            if names := releases[host.name].here(Role.DEPENDENCY):
                self._show(f"{host.name}: starting {', '.join(names)}, unless running")
                limit = f"--wait-timeout={self._session.request.timeout_s:.0f}"
                await host.compose(
                    releases[host.name], "up", "--no-deps", "--no-recreate", "--wait", limit, *names
                )

        await self._session.each(step)

    async def migrate(self, releases: Releases) -> None:
        """Runs each migration to its end. The container is detached, because an interruption must not stop it."""
        project = self._session.project
        for name in next(iter(releases.values())).everywhere(Role.MIGRATION):
            container = f"{project}-{name}-migration"
            for old in self._session.state.containers:
                if old.project == project and old.name == container:
                    self._show(f"{old.host}: waiting for the {name} of an earlier run")
                    (host,) = self._hosts([old.host])
                    if not old.is_stopped:
                        await host.docker("wait", old.id)
                    await host.docker("rm", old.id)
            (host,) = self._hosts([migration_host(releases, name)])
            self._show(f"{host.name}: running {name}")
            await host.compose(
                releases[host.name], "run", "--detach", "--no-deps", f"--name={container}", name
            )
            self.running_migration = f"{container} on {host.name}"
            status = int(await host.docker("wait", container))
            self.running_migration = ""
            await self._show_log(host, container)
            await host.docker("rm", container)
            if status:
                raise DeployFailed(f"{name} on {host.name} has exited with status {status}")

    async def start_replicas(self, tag: str, releases: Releases) -> None:
        """Starts the missing replicas of a release alongside the others."""

        async def step(host: Host) -> None:
            release = releases[host.name]
            if not (names := release.here(Role.REPLICA)):
                return
            containers = [one for one in await self._containers(host) if one.service in names]
            others = [one for one in containers if tag not in one.tags]
            await host.remove(one for one in others if one.is_stopped)  # Compose would start them again.
            counts = Counter(one.service for one in others if not one.is_stopped)
            running = Counter(one.service for one in containers if tag in one.tags and not one.is_stopped)
            if missing := Counter({name: release.scale(name) for name in names}) - running:
                parts = (f"{count} of {name}" for name, count in missing.items())
                self._show(f"{host.name}: starting {', '.join(parts)}")
            scales = [f"--scale={name}={release.scale(name) + counts[name]}" for name in names]
            await host.compose(release, "up", "--detach", "--no-deps", "--no-recreate", *scales, *names)

        await self._session.each(step, self._hosts(releases))

    async def await_replicas(self, tag: str, releases: Releases) -> None:
        """Waits until every replica of a release has stayed ready."""
        session, began = self._session, time.monotonic()
        containers, inspected_at = await self._replicas_of(tag, releases), time.monotonic()
        while True:
            obstacles = self._replicas.obstacles(containers, await session.read_traffic(), time.monotonic())
            for host in sorted({one.host for one in containers}):
                if not (first := next((one for one in obstacles if one.container.host == host), None)):
                    self._show_once(f"{host}: the replicas are ready")
                elif time.monotonic() >= began + QUIET_S:
                    self._show_once(f"{host}: waiting: {first.container.name} {first.reason}")
            if not obstacles:
                return
            await self._fail_if_hopeless(obstacles, began + session.request.timeout_s)
            await asyncio.sleep(STORE_POLL_S)
            if time.monotonic() >= inspected_at + ENGINE_POLL_S:
                containers, inspected_at = await self._replicas_of(tag, releases), time.monotonic()

    async def _replicas_of(self, tag: str, releases: Releases) -> list[Container]:
        async def step(host: Host) -> list[Container]:
            release, found = (
                releases[host.name],
                [one for one in await self._containers(host) if tag in one.tags],
            )
            for name in release.here(Role.REPLICA):
                if sum(one.service == name for one in found) < release.scale(name):
                    raise DeployFailed(f"a container of {name} on {host.name} has been removed")
            return found

        return [
            one for found in (await self._session.each(step, self._hosts(releases))).values() for one in found
        ]

    async def replace_workers(self, releases: Releases) -> None:
        """Lets Compose replace the workers that have changed, and watches all of them."""

        async def step(host: Host) -> None:
            if not (names := releases[host.name].here(Role.WORKER)):
                return
            self._show(f"{host.name}: updating {', '.join(names)}")
            self.has_changed_workers = True
            await host.compose(releases[host.name], "up", "--detach", "--no-deps", *names)
            first = present = [one for one in await self._containers(host) if one.service in names]
            began = time.monotonic()
            while obstacles := worker_obstacles(first, present, time.monotonic() - began):
                await self._fail_if_hopeless(obstacles, began + self._session.request.timeout_s)
                await asyncio.sleep(ENGINE_POLL_S)
                present = await self._containers(host)
            self._show(f"{host.name}: the workers are running")

        await self._session.each(step, self._hosts(releases))

    async def remove_retired_workers(self, releases: Releases) -> None:
        """Removes the workers that only other releases have, on the hosts in `releases`."""

        async def step(host: Host) -> None:
            if names := retired_workers(self._saved[host.name].values(), releases[host.name]):
                await self._remove(
                    host, [one for one in await self._containers(host) if one.service in names]
                )

        await self._session.each(step, self._hosts(releases))

    async def remove(self, containers: Sequence[Container]) -> None:
        await self._session.each(
            lambda host: self._remove(host, [one for one in containers if one.host == host.name])
        )

    async def _remove(self, host: Host, containers: Sequence[Container]) -> None:
        if containers:
            self._show(f"{host.name}: removing {', '.join(sorted(one.name for one in containers))}")
            await host.remove(containers)

    async def forget_others(self, tags: Collection[str]) -> None:
        """Deletes the saved releases that do not have one of the tags."""
        await self._session.each(lambda host: host.forget(self._saved[host.name].keys() - set(tags)))

    async def _fail_if_hopeless(self, obstacles: Sequence[Obstacle], deadline: float) -> None:
        worst = max(obstacles, key=lambda one: one.is_final)
        if worst.is_final or time.monotonic() >= deadline:
            for host in self._hosts([worst.container.host]):
                await self._show_log(host, worst.container.name)
            limit = "" if worst.is_final else f" (after {self._session.request.timeout_s:g} s; see --timeout)"
            raise DeployFailed(f"{worst}{limit}")

    async def _show_log(self, host: Host, container: str) -> None:
        for line in (await host.log(container)).splitlines():
            self._show(f"{host.name}: {container} | {line}")


async def _pull(host: Host, release: Release) -> None:
    try:
        await host.compose(release, "pull", "--quiet", *release.local)
    except HostDown:
        raise
    except DeployFailed as error:
        raise DeployFailed(
            f"{error}\nCheck the image's name, and run `docker login` on this computer. An image that exists only on "
            "the hosts needs a tag other than latest, or `pull_policy: never`."
        ) from None


def removal_command(host: str, containers: Sequence[Container]) -> str:
    docker = "docker" if host == LOCAL else f"docker --host ssh://{host}"
    names = " ".join(sorted(one.name for one in containers))
    return f"{docker} stop {names} && {docker} rm {names}"
