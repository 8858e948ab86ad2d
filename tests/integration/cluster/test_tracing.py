"""KVSTORE_TRACE on real members: the trace files record every stage of a put, and tracing is off by default."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.cases.hops import open_watch, tracing_to
from benchmarks.harness.bench import leader_of
from benchmarks.harness.load import put_request
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from benchmarks.reports import trace
from kvstore.member.server.tracing import path_of
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs

PUTS = 20


@pytest.mark.slow
async def test_trace_has_every_stage_of_every_put(tmp_path):
    with tracing_to(tmp_path):
        async with Programs() as programs:
            cluster = await new_cluster(tmp_path).start(programs)
            leader = await leader_of(cluster)
            watcher = await open_watch(leader)
            client = await RawConnection.connect(leader.endpoint)
            request = put_request().SerializeToString()
            async with asyncio.timeout(60):
                for _ in range(PUTS):
                    await client.ask(PUT, request)
            client.close()
            watcher.close()
    members = []
    for member in cluster.members:
        text = Path(path_of(str(tmp_path), member.name)).read_text(encoding="ascii")
        members.append(trace.read(text.splitlines(keepends=True)))
    traced_puts = trace.combine(members)
    assert len(traced_puts) == PUTS
    for put in traced_puts:
        timestamps = [put[stage] for stage in trace.STAGES]
        assert timestamps == sorted(timestamps)
        assert put["synced"] > put["appended"]
    # The event of the last put may still be in flight when the watcher closes.
    assert sum("watched" in put for put in traced_puts) >= PUTS - 1


def test_a_response_with_a_lower_index_hides_no_confirmation():
    responses = ["24 100\n", "25 200\n", "0 300\n", "25 400\n"]
    member = trace.read(f"{kind} {response}" for kind in ("reply", "ack a") for response in responses)
    assert member.replies == member.acks["a"] == [(24, 100), (25, 200)]


def test_tracer_is_not_imported_unless_enabled():
    imported = "'kvstore.member.server.tracing' in sys.modules"
    code = f"import sys, kvstore.member.server.member; sys.exit({imported})"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_unwritable_trace_file_is_reported(tmp_path):
    path = tmp_path / "missing" / "file"
    result = subprocess.run(
        [sys.executable, "-m", "kvstore", f"--data-dir={tmp_path / 'data'}", "--listen-peer-urls=http://127.0.0.1:0",
         "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1"],
        env={"KVSTORE_TRACE": str(path), "PATH": ""}, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert result.returncode == 1
    assert f"KVSTORE_TRACE: {path}: No such file or directory" in result.stdout + result.stderr
