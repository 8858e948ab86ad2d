"""Runs the same seeded histories on two builds concurrently, and reports the requests that got worse."""

import asyncio
import contextlib
import random
import tempfile
from collections import namedtuple
from pathlib import Path

import aiohttp

from tests.compat.previous.deployments import Containers, Site
from tests.compat.previous.traffic import SETTLE_S, Visitors, symptoms
from tests.support.routing.site_proxies import SITE_PROXIES
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs
from tools.launcher.routing import Environment

DEPLOYMENTS = {"routing": Site, "containers": Containers}
AREAS = tuple(DEPLOYMENTS)
RUNS, SHARE_RUNS = 6, 3
"""A difference must appear in this many consecutive runs. A race that both builds have hits only the new build in at
most a quarter of the runs, so its chance of being reported is 1 in 4,096. Shares need fewer runs, because
they have already passed a statistical test."""
PROXY_OPTIONS = {"builtin": {"flags": ()}, "caddy": {"more": "https://localhost {\nimport site\n}\n"}}
"""The built-in proxy holds requests for its default time, and Caddy has a certificate before the first route."""

Difference = namedtuple("Difference", "history position step request router symptom")


async def start_routers(stack, build, routers, directory):
    """Starts a build's store and routers. Returns their Environment, and the URL of each proxy."""
    folder = Path(tempfile.mkdtemp(dir=directory))
    programs = await stack.enter_async_context(Programs())
    cluster = await new_cluster(folder, 1, server=str(build.bin / "kvstore")).start(programs)
    env = Environment(
        "", cluster.endpoints[0], programs, kvctl_command=[build.bin / "kvctl"], tree=build.tree
    )
    urls = {}
    for name in routers:
        (folder / name).mkdir()
        urls[name] = (await SITE_PROXIES[name](env, folder / name, **PROXY_OPTIONS.get(name, {}))).url
    return env, urls


async def play(kind, seed, history, routers, last_position, env, urls):
    """Runs a history on one build. Returns the Responses by position, step, router and request."""

    async def perform(action):
        await asyncio.sleep(0.1)  # The visitors start first.
        await action()
        await asyncio.sleep(SETTLE_S)

    seen = {}
    session = aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar())
    async with contextlib.AsyncExitStack() as stack, session:
        deployment = kind(stack, random.Random(f"{seed}/{history}"), env, history)
        visitors = [
            Visitors(session, urls[name], deployment, name in kind.sticky_routers) for name in routers
        ]
        for position, (step, action) in enumerate(deployment.steps()):
            task = asyncio.create_task(perform(action))
            observed = await together(one.observe(task) for one in visitors)
            for router, by_request in zip(routers, observed):
                seen |= {(position, step, router, request): got for request, got in by_request.items()}
            if position == last_position:
                break
    return seen


async def together(coroutines):
    """Returns the results of the coroutines. Unlike with gather(), none continues after another has failed."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
    return [task.result() for task in tasks]


def differences(history, old, new):
    """Returns a description of each Difference between two results of play()."""
    found, served = {}, {}
    for key, responses in old.items():
        position, step, router, request = key
        served[router] = served.get(router) or responses.results.keys() & responses.allowed
        for symptom in symptoms(responses, new[key]):
            if symptom == "changes-session" and any(one[-2:] == (router, symptom) for one in found):
                continue  # Broken sessions usually stay broken, so only the first step is of interest.
            detail = f"history {history}, step {position}: {request} got {new[key]} instead of {responses}"
            found[Difference(history, position, step, request, router, symptom)] = detail
    assert served and all(served.values()), (
        f"a router of the release served nothing in history {history}: {served}"
    )
    return found


async def run(builds, kind, seed, directory, suspects):
    """Returns the differences of one run. If there are `suspects`, it runs only what is needed to reproduce them."""
    found, slots = {}, asyncio.Semaphore(kind.concurrency)

    async def play_on_both(history, routers, sides):
        wanted = [one for one in suspects if one.history == history]
        last = max((one.position for one in wanted), default=None)
        routers = sorted({one.router for one in wanted}) or routers
        async with slots:
            seen = await together(play(kind, seed, history, routers, last, *side) for side in sides)
        found.update(differences(history, *seen))

    histories_by_routers = {}
    for history in {one.history for one in suspects} or range(len(kind.plans)):
        histories_by_routers.setdefault(kind.routers(kind.plans[history]), []).append(history)
    for routers, histories in histories_by_routers.items():
        needed = sorted({one.router for one in suspects if one.history in histories} or routers)
        async with contextlib.AsyncExitStack() as stack:
            sides = await together(start_routers(stack, build, needed, directory) for build in builds)
            await together(play_on_both(history, needed, sides) for history in histories)
    return {one: detail for one, detail in found.items() if one in suspects or not suspects}


def compare(old, new, area, seed, directory):
    """Yields the name, histories/ROUTER/STEP/SYMPTOM, and a description of each confirmed difference in an area."""
    directory.mkdir(parents=True, exist_ok=True)
    suspects, confirmed = {}, {}
    for number in range(1, RUNS + 1):
        suspects = asyncio.run(run((old, new), DEPLOYMENTS[area], seed, directory, suspects))
        print(f"histories of {area}, run {number}: {len(suspects)} possible differences", flush=True)
        for one in sorted(suspects):
            if number == RUNS or (number == SHARE_RUNS and one.symptom == "shares-differ"):
                name = f"histories/{one.router if area == 'routing' else area}/{one.step}/{one.symptom}"
                confirmed[name] = f"seed {seed}, {suspects.pop(one)}"
        if not suspects:
            break
    yield from sorted(confirmed.items())
