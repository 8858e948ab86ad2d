"""During an attack, the memory of a member grows little, and other clients are served."""

import asyncio
import re
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tests.integration.abuse.attacks import ATTACKS
from tools.launcher.cluster import running_cluster

pytestmark = pytest.mark.deep

GROWTH_MAX_MB = 64.0
KEYS, VALUE_BYTES = 1_000, 1_000  # the data that attacks.LARGE_RANGE reads


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def member():
    with running_cluster() as cluster:
        cluster.members[0].calls.put_all((b"large/%04d" % n, b"v" * VALUE_BYTES) for n in range(KEYS))
        yield cluster.members[0]


def peak_mb(proc_dir):
    """Returns the peak resident memory of a process in MiB, since the last reset through /proc/PID/clear_refs."""
    return int(re.search(r"VmHWM:\s+(\d+)", (proc_dir / "status").read_text())[1]) / 1024


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("name", ATTACKS)
async def test_attacks_use_little_memory_and_other_clients_are_served(name, member):
    other_client = await RawConnection.connect(member.endpoint)
    put = PutRequest(key=b"other client", value=b"v").SerializeToString()
    await other_client.ask(PUT, put)  # waits until the member has recovered from the previous attack
    proc_dir, puts_served = Path("/proc") / str(member.process.pid), 0
    # Writing 5 resets the peak resident memory.
    (proc_dir / "clear_refs").write_text("5")
    before = peak_mb(proc_dir)
    # The attack runs in a separate process, so that it does not slow down the other client.
    command = [sys.executable, "-m", "tests.integration.abuse.attacks", name, member.endpoint]
    attack = asyncio.ensure_future((await asyncio.create_subprocess_exec(*command)).wait())
    while not attack.done():
        await other_client.ask(PUT, put)
        puts_served += 1
        await asyncio.sleep(0.005)
    other_client.close()
    assert await attack == 0
    assert puts_served > 20
    assert peak_mb(proc_dir) - before < GROWTH_MAX_MB
