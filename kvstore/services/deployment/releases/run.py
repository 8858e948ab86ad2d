"""Takes the steps of one run of `kvctl deploy`, and restores the live release after a failure."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from kvstore.catalog.instance import Instance
from kvstore.services.deployment.decision import is_confirmed
from kvstore.services.deployment.releases import checks, compose, plan
from kvstore.services.deployment.releases.containers import Container
from kvstore.services.deployment.releases.errors import DeployFailed, Interrupted, LockLost
from kvstore.services.deployment.releases.history import History
from kvstore.services.deployment.releases.host import Host
from kvstore.services.deployment.releases.plan import Action, Request, Switch
from kvstore.services.deployment.releases.project import Release, Role
from kvstore.services.deployment.releases.rollout import Releases, Rollout, removal_command
from kvstore.services.deployment.releases.session import Session
from kvstore.services.deployment.releases.state import State, responds, routes_of


async def deploy(request: Request, show: Callable[[str], None], stop: asyncio.Event) -> str:
    """Returns the outcome, and passes the lines of progress to `show`. Setting `stop` counts as a failure. Raises
    DeployFailed, whose message says which version serves, and what to do next."""
    try:
        placement, unset = await compose.read_placement(request.files, needs_variables=request.is_new_release)
        session = Session(request, placement, show)
    except DeployFailed as error:
        raise DeployFailed(f"{error}\nNothing was changed.") from None
    for name in unset if request.is_new_release else ():
        show(f"Warning: the variable {name} is not set, so Compose uses an empty text")
    try:
        return await Run(session, stop).run()
    finally:
        await session.close()


class Run:
    """One run. Its private methods raise DeployFailed."""

    def __init__(self, session: Session, stop: asyncio.Event) -> None:
        self._session, self._request, self._show, self._stop = session, session.request, session.show, stop
        self._rollout = Rollout(session)
        self._tag = ""
        self._releases: Releases = {}
        self._declared: Sequence[Instance] = ()  # by the labels of a new release
        self._first: State | None = None  # the state before any change
        self._has_begun = False  # whether the replicas, the workers or the splits may have changed
        self._confirmed: set[bytes] = set()  # the drained instances that have no requests

    async def run(self) -> str:
        session = self._session
        try:
            await self._interruptibly(self._decide())
        except DeployFailed as error:
            serving = self._first.serving() if self._first else await self._ask_what_serves(error)
            raise _failure(error, f"Nothing was changed. {serving}", session.advice_on_dead_hosts()) from None
        if self._request.is_dry_run:
            steps = plan.describe(self._request, session.state, self._tag, self._releases)
            return "\n".join([*steps, f"Dry run: nothing was changed. {session.state.serving()}"])
        names = [host.name for host in session.hosts]
        try:
            outcome = await self._interruptibly(self._take_steps(), session.store.reader)
        except DeployFailed as error:
            # Ctrl-C has also ended the programs that were asking the hosts.
            if isinstance(error, Interrupted):
                session.retry_hosts(names)
            raise await self._recover(error) from None
        for name in session.absent_hosts:
            self._show(
                f"Warning: {name} was left out. When it returns, its replicas are standbys, but its old workers run "
                "until you deploy again."
            )
        return outcome

    async def _ask_what_serves(self, error: DeployFailed) -> str:
        """Returns which version serves after a failure that came before the first read, or "" if no host can tell."""
        session = self._session

        async def ask() -> str:
            await session.lock(only_reads=True)
            return (await session.observe()).serving()

        if not isinstance(error, Interrupted) and any(host.announced_name for host in session.hosts):
            with contextlib.suppress(DeployFailed):
                return await self._interruptibly(ask())
        return ""

    async def _interruptibly[T](self, work: Coroutine[Any, Any, T], *lock: asyncio.Task[None]) -> T:
        """Awaits `work` until the run is stopped, or the task in `lock` ends."""
        task, stopping = asyncio.create_task(work), asyncio.create_task(self._stop.wait())
        try:
            await asyncio.wait((task, stopping, *lock), return_when=asyncio.FIRST_COMPLETED)
            # Ctrl-C also ends the local programs, whose errors would only confuse.
            if task.done() and not (task.exception() and self._stop.is_set()):
                return task.result()
            raise Interrupted("interrupted") if self._stop.is_set() else self._session.store.loss
        finally:
            task.cancel()
            stopping.cancel()
            await asyncio.gather(task, stopping, return_exceptions=True)
            self._stop.clear()

    async def _decide(self) -> None:
        """Chooses the release, and makes all checks that change nothing."""
        session, request = self._session, self._request
        await session.connect()
        rendered = await session.each(self._render) if request.is_new_release else {}
        for release in rendered.values():
            self._declared = checks.check_file(release, session.placement, rendered)
        await session.lock()
        state = self._first = await session.observe()
        await self._rollout.read_saved()
        if request.is_new_release:
            checks.check_site(state, self._declared, request.dropped_routes)
            checks.check_other_hosts(state, self._declared, {host.announced_name for host in session.hosts})
        self._tag = plan.choose_tag(request, state, time.time())
        tagged = {host: release.tagged(self._tag) for host, release in rendered.items()}
        self._releases = tagged or self._rollout.saved(self._tag)
        lacking = [host.name for host in session.hosts if host.name not in self._releases]
        if lacking and request.action is Action.PROMOTE:
            raise DeployFailed(
                f"{lacking[0]} does not have the canary: pass --skip {lacking[0]}, or --rollback"
            )
        for name in lacking:
            self._show(
                f"Warning: {name} never had {self._tag}, so it keeps its workers until you deploy again"
            )

    async def _render(self, host: Host) -> Release:
        model = await compose.render(self._request.files, host.address)
        local = [
            name
            for name in model.get("services") or ()
            if host.name in self._session.placement.hosts_of(name)
        ]
        release = Release(model, tuple(local))
        if await host.runs_podman():
            checks.check_podman(release, host.name)
        return release

    async def _take_steps(self) -> str:
        session, rollout, request, tag = self._session, self._rollout, self._request, self._tag
        if request.is_new_release:
            releases = await rollout.prepare(tag, self._releases)
            await rollout.start_dependencies(releases)
            await rollout.migrate(releases)
            await self._hold_back()
        else:
            releases = await rollout.load(tag)
            self._has_begun = True
        await rollout.start_replicas(tag, releases)
        # Visitors may be waiting for a rollback, so its replicas start first.
        if not request.is_new_release and tag != session.state.history.pending:
            await session.record(replace(session.state.settled, pending=tag))
        if request.action is Action.ROLL_BACK:
            await self._roll_back(releases)
            return f"{session.state.describe(tag)} is live"
        await rollout.await_replicas(tag, releases)
        if request.action is Action.CANARY:
            for service in await self._count_instances():
                await session.shift(service, tag, request.percent)
            return (
                f"{session.state.describe(tag)} has {request.percent:g}% of the visitors; continue with "
                "`kvctl deploy --promote` or `kvctl deploy --rollback`"
            )
        await rollout.replace_workers(releases)
        if rollout.has_changed_workers:  # A replica may have failed in the meantime.
            await rollout.await_replicas(tag, releases)
        counts = await self._count_instances()
        await self._switch(
            plan.switch_to(session.state, tag, counts, min(counts.values()), request.dropped_routes)
        )
        await self._finish(releases)
        return f"{session.state.describe(tag)} is live"

    async def _hold_back(self) -> None:
        """Sets the splits so that the new replicas start as standbys, and records their tag as pending."""
        session, state = self._session, await self._session.observe()
        self._has_begun = True
        # A version at 0% would get visitors from the next split.
        excluded = {split.tag for split in state.splits.values() if not split.percent}
        for tag in sorted({*excluded, state.history.pending} - {"", state.live}):
            await self._withdraw(tag)
        if self._request.action is Action.CANARY:  # The standbys would share the rest of the visitors.
            state = await session.observe()
            services = {one.service for one in state.traffic.with_tag(state.live) if responds(one)}
            if any(one.service in services and state.live not in one.tags for one in state.traffic.instances):
                await self._switch(plan.switch_to(state, state.live, services, 1, ()))
                await self._remove(plan.obsolete_replicas(state, state.live, self._releases))
        await session.record(replace(state.settled, pending=self._tag))
        unprotected = plan.unprotected_services(session.state, routes_of(self._declared))
        await session.remove_splits(plan.served_by_standbys(session.state, unprotected))
        for service in unprotected:
            await session.shift(service, self._tag, 0)

    async def _count_instances(self) -> Counter[str]:
        """Returns how many instances of the release respond in each of its services."""
        state = await self._session.observe()
        counts = Counter(one.service for one in state.traffic.with_tag(self._tag) if responds(one))
        if not counts:
            raise DeployFailed(f"no replica of {self._tag} is ready")
        checks.check_services(state, counts)
        return counts

    async def _roll_back(self, releases: Releases) -> None:
        """Switches first, because the visitors matter more than the workers."""
        session = self._session
        try:
            await self._rollout.await_replicas(self._tag, releases)
        except DeployFailed as error:  # One host must not keep all visitors on a bad version.
            instances = (await session.read_traffic()).with_tag(self._tag)
            names = {name for release in releases.values() for name in release.here(Role.REPLICA)}
            ready = {one.container_id for one in instances if responds(one)}
            if names - {one.service for one in (await session.observe()).replicas if one.id in ready}:
                raise
            self._show(f"Warning: {error}")
        services = await self._count_instances()
        state = session.state
        await self._switch(plan.switch_to(state, self._tag, services, 1, routes_of(state.own_instances)))
        try:
            await self._rollout.replace_workers(releases)
        except DeployFailed:
            await self._finish(releases)  # The next rollback must be able to go back further.
            raise
        await self._finish(releases)

    async def _switch(self, switch: Switch) -> None:
        """Runs a switch. With --force, a request that hangs does not undo it, but only keeps its replica."""

        def show(line: str) -> None:
            if not line.startswith("Error: "):
                self._show(line)

        flags = ["--stable=0s", "--force", f"--timeout={self._request.timeout_s:g}s"]
        lines = await self._session.store.kvctl("services", "switch", *flags, *switch.words, show=show)
        if is_confirmed(lines[-1]):
            self._confirmed |= switch.drained

    async def _finish(self, releases: Releases) -> None:
        """Removes what belongs to the other releases, after the switch."""
        session = self._session
        state = await session.observe()
        await self._remove(plan.obsolete_replicas(state, self._tag, releases))
        await self._rollout.remove_retired_workers(releases)
        await session.remove_splits(plan.stale_splits(state, self._tag))
        history = state.history.ending_with(self._tag)
        await session.record(history)
        await self._rollout.forget_others(history.releases)

    async def _remove(self, replicas: Collection[Container], *, were_standbys: bool = False) -> None:
        """Removes the replicas that have no requests, and names the others."""
        state = self._session.state
        idle = [
            one for one in replicas if plan.is_idle(state, one, self._confirmed, was_standby=were_standbys)
        ]
        await self._rollout.remove(idle)
        for host in self._session.hosts:
            if kept := [one for one in replicas if one.host == host.name and one not in idle]:
                self._show(
                    f"Warning: {host.name} keeps replicas that may still have requests. To remove them, run: "
                    + removal_command(host.name, kept)
                )

    async def _withdraw(self, tag: str) -> None:
        """Takes a version that is not live out of service, and removes its replicas if they are the project's."""
        state = await self._session.observe()
        were_standbys = not any(split.tag == tag and split.percent for split in state.splits.values())
        for switch in plan.withdrawals(state, tag):
            try:
                await self._switch(switch)
            except DeployFailed as error:
                if not self._session.has_lock:
                    raise
                self._show(f"Warning: cannot drain {tag}: {error}")
        await self._remove([one for one in state.replicas if tag in one.tags], were_standbys=were_standbys)

    async def _recover(self, error: DeployFailed) -> DeployFailed:
        """Restores the live release, unless the run has committed. Returns the error for the user."""
        session = self._session
        assert self._first is not None
        session.tolerates_dead_hosts = True
        again = "kvctl deploy --rollback" if self._request.action is Action.ROLL_BACK else "kvctl deploy"
        try:
            if self._has_begun:
                self._show(f"failed: {str(error).splitlines()[0]}; cleaning up")
                is_committed = await self._interruptibly(self._restore())
            else:
                is_committed = False
            if session.has_lock:
                await self._interruptibly(session.observe())
        except DeployFailed as second:
            return _failure(
                error,
                f"The cleanup has failed too: {second}",
                f"When last seen: {session.state.serving()}",
                "Run `kvctl deploy --rollback` to return to the last good release, or deploy again.",
            )
        if is_committed:
            result, advice = (
                f"{self._tag} is live, but the run has not finished.",
                f"Run `{again}` to finish.",
            )
            if self._request.action is Action.ROLL_BACK and not session.state.history.pending:
                result, advice = f"{self._tag} is live.", "Deploy a version whose workers run."
        else:
            result = f"{self._tag} was not {'restored' if self._request.action is Action.ROLL_BACK else 'deployed'}."
            verb = "Run" if isinstance(error, Interrupted | LockLost) else "Remove the cause, and run"
            advice = f"{verb} `{again}` again."
        if migration := self._rollout.running_migration:
            advice = f"{migration} may still be running; the next run waits for it. {advice}"
        return _failure(
            error, f"{result} {session.state.serving()}", session.advice_on_dead_hosts() or advice
        )

    async def _restore(self) -> bool:
        """Undoes the run, or returns True if its switch has succeeded."""
        session, rollout, first, tag = self._session, self._rollout, self._first, self._tag
        assert first is not None
        if not session.has_lock:
            await session.lock()
        state = await session.observe()
        if state.live == tag and (first.live != tag or state.is_committed or not state.history.pending):
            return True
        if state.history.pending not in (tag, first.history.pending) or state.live != first.live:
            raise DeployFailed("another deployment has run since the lock was lost")
        if state.live == tag:  # The end of a canary has failed, so the canary stays pending.
            await session.record(first.history)
            return False
        await self._withdraw(tag)
        if rollout.has_changed_workers or (first.history.pending and state.live):
            await self._restore_workers(first)
        # While a host is missing or a replica remains, a rollback completes this cleanup.
        state = await session.observe()
        is_clean = not any(tag in one.tags for one in state.replicas) and not session.advice_on_dead_hosts()
        if is_clean or tag in state.history.releases:
            # A split at 0% still holds back the replicas on a host that is down.
            await session.remove_splits(
                name for name, split in state.splits.items() if split.tag == tag and split.percent
            )
            await session.record(History(state.history.releases))
            await rollout.forget_others(state.history.releases)
        return False

    async def _restore_workers(self, first: State) -> None:
        rollout = self._rollout
        releases = dict(await rollout.load(first.live)) if rollout.saved(first.live) else {}
        for host, new in rollout.saved(self._tag).items():
            if host not in releases and rollout.has_changed_workers:
                releases[host] = plan.former_workers(first, host, new)
                if releases[host].local:
                    self._show(
                        f"Warning: {host} has no earlier release, so only its workers' images are restored"
                    )
        await rollout.remove_retired_workers(releases)
        try:
            await rollout.replace_workers(releases)
        except DeployFailed as error:
            self._show(f"Warning: the earlier workers fail too: {error}")


def _failure(error: DeployFailed, *lines: str) -> DeployFailed:
    return DeployFailed("\n".join(line.strip() for line in (str(error), *lines) if line))
