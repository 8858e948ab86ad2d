"""`kvctl status` tells a site whose command has crashed from one that was stopped on purpose."""

import asyncio
import json
import os
import signal
import sys

import pytest

from kvstore.catalog.crash_notes import read_crash
from kvstore.catalog.instance import prefix
from kvstore.catalog.routes import CLAIM_VALUE, ROUTES_ROOT, claim_key, parse_route
from kvstore.client import Client
from tests.support.programs import run_kvctl
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
ROUTE = "shop.example"
APPLICATION = """
import signal, sys
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # as `npm start` does
print("running", flush=True)
signal.pause()
"""


class Site:
    def __init__(self, env, client):
        self.env, self.client = env, client
        self.claim_key = claim_key(env.service, parse_route(ROUTE))

    async def start(self, port=1):
        """Returns the announcer and the process ID of its command, once the route is claimed."""
        words = [
            "announce",
            self.env.service,
            f"--address=127.0.0.1:{port}",
            "--check=none",
            f"--route={ROUTE}",
        ]
        announcer = await self.env.kvctl(
            f"announcer {port}", *words, "--drain=0", "--", sys.executable, "-c", APPLICATION
        )
        pid = int((await announcer.wait_line(r"started .*, pid (\d+)"))[1])
        await announcer.wait_line("^running")
        await announcer.wait_line("announced ")
        await until(self.claim, "the claim")
        return announcer, pid

    async def crash(self, port=1):
        announcer, pid = await self.start(port)
        os.kill(pid, signal.SIGKILL)
        assert await announcer.wait_exit() == 128 + signal.SIGKILL

    async def claim(self):
        return next(iter((await self.client.get(self.claim_key)).kvs), None)

    async def has_note(self):
        return read_crash((await self.claim()).value) is not None

    async def status(self):
        """Returns the exit status, and the state and problems of the site."""
        words = [f"--endpoints={self.env.endpoint}", "status", "-w", "json"]
        code, out, _ = await asyncio.to_thread(run_kvctl, words)
        [site] = json.loads(out)["sites"]
        return code, site["state"], site["problems"]


@pytest.fixture
async def site(env):
    async with Client(env.endpoint) as client:
        await client.delete(ROUTES_ROOT, prefix=True)
        yield Site(env, client)


async def test_a_crash_fails_the_status_until_any_instance_is_ready(site):
    await site.crash()
    code, state, [problem] = await site.status()
    assert (code, state) == (1, "not served") and "127.0.0.1:1: the command was killed by SIGKILL" in problem
    assert not (await site.client.get(prefix(site.env.service), prefix=True)).kvs
    claim = await site.claim()
    assert claim.lease and claim.create_revision < claim.mod_revision

    successor, _ = await site.start(port=2)
    assert await site.status() == (0, "served", [])

    async def is_clean():
        return (await site.claim()).value == CLAIM_VALUE

    await until(is_clean, "the note is removed")
    await successor.stop()
    assert await site.status() == (0, "removed", [])


@pytest.mark.parametrize(
    ("is_for_command", "number"),
    [(False, signal.SIGTERM), (False, signal.SIGINT), (True, signal.SIGUSR1), (True, signal.SIGINT)],
    ids=["SIGTERM", "Ctrl-C", "status-0", "command-interrupted"],
)
async def test_a_deliberate_stop_does_not_fail_the_status(site, is_for_command, number):
    announcer, pid = await site.start()
    os.kill(pid if is_for_command else announcer.pid, number)
    await announcer.wait_exit()
    assert await site.status() == (0, "removed", [])


async def test_ctrl_c_for_a_command_that_reads_the_terminal_is_no_crash(site):
    script = "trap 'exit 1' INT; read -r line; echo reading; read -r line"
    words = [
        f"--endpoints={site.env.endpoint}",
        "announce",
        site.env.service,
        f"--route={ROUTE}",
        "--check=none",
    ]
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal) as stdin:
        announcer = await asyncio.create_subprocess_exec(
            *("setsid", "--ctty", *KVCTL, *words, "--address=127.0.0.1:1", "--", "sh", "-c", script),
            stdin=stdin,
            stdout=asyncio.subprocess.PIPE,
        )
        keys.write(b"\n")
        assert await announcer.stdout.readline() == b"reading\n"
        await until(site.claim, "the claim")
        keys.write(b"\x03")
        await announcer.communicate()
    assert (announcer.returncode, await site.status()) == (1, (0, "removed", []))


@pytest.mark.parametrize("is_drained", [False, True])
async def test_the_crash_of_a_replica_leaves_nothing_behind(site, is_drained):
    survivor, _ = await site.start(port=2)
    drain = prefix(site.env.service) + b"127.0.0.1:2/drain"
    if is_drained:
        await site.client.put(drain, b"{}")
    await site.crash()
    await site.client.delete(drain)
    await survivor.stop()
    assert await site.status() == (0, "removed", [])


async def test_the_claim_of_an_operator_gets_no_note(site):
    await site.client.put(site.claim_key, CLAIM_VALUE)
    await site.crash()
    assert not await site.has_note()


@pytest.mark.parametrize("shows_unready", ["true", "false"])
async def test_the_crashing_command_of_a_service_file_fails_the_status(site, tmp_path, shows_unready):
    lease = await site.client.lease_grant(600)
    await site.client.put(site.claim_key, CLAIM_VALUE, lease=lease.id)
    fields = {
        "service": site.env.service,
        "address": "127.0.0.1:1",
        "routes": [ROUTE],
        "command": "sh -c 'exit 3'",
    }
    (tmp_path / "shop.yaml").write_text(json.dumps(fields))
    await site.env.kvctl("folder", "announce", "folder", str(tmp_path), f"--show-unready={shows_unready}")

    async def is_reported():
        code, state, problems = await site.status()
        return (code, state) == (1, "not served") and "exited with status 3" in str(problems)

    await until(is_reported, "the status names the crash")
