"""KVSTORE_TRACE on real members: the trace files record every stage of a put, and tracing is off by default."""

import asyncio
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from benchmarks.harness.bench import leader_of
from kvstore.client import Client
from kvstore.member.server.tracing import path_of
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs

PUTS = 20


def read_trace(path):
    """Returns the numbers of each complete line, by the line's kind. The IDs of members are left out."""
    trace = defaultdict(list)
    for line in Path(path).read_text(encoding="ascii").split("\n")[:-1]:
        kind, *words = line.split()
        trace[kind].append([int(word) for word in (words[1:] if kind in ("member", "ack") else words)])
    return trace


def first_time(traces, kind, index):
    """Returns the earliest timestamp of a kind that covers the log entry. Raises ValueError if there is none."""
    lines = [line for trace in traces for line in trace[kind]]
    if kind in ("reply", "ack"):
        return min(at for last, at in lines if index <= last)
    return min(at for first, last, at in lines if first <= index <= last)


@pytest.mark.deep
async def test_trace_has_every_stage_of_every_put(tmp_path, monkeypatch):
    monkeypatch.setenv("KVSTORE_TRACE", str(tmp_path))
    async with Programs() as programs:
        cluster = await new_cluster(tmp_path).start(programs)
        endpoint = (await leader_of(cluster)).endpoint
        async with asyncio.timeout(60), Client(endpoint) as client, client.watch("key") as watch:
            for _ in range(PUTS):
                await client.put("key", "value")
                await anext(watch)
    traces = [read_trace(path_of(str(tmp_path), member.name)) for member in cluster.members]
    (leader,) = (trace for trace in traces if trace["put"])
    followers = [trace for trace in traces if trace is not leader]
    assert len(leader["put"]) == PUTS
    for index, revision, received, proposed, applied, written in leader["put"]:
        replication = [
            *(first_time([leader], kind, index) for kind in ("append", "send")),
            *(first_time(followers, kind, index) for kind in ("receive", "sync", "reply")),
            *(first_time([leader], kind, index) for kind in ("ack", "commit")),
        ]
        timestamps = [received, proposed, *replication, applied, written]
        assert timestamps == sorted(timestamps)
        assert first_time([leader], "sync", index) > first_time([leader], "append", index)
        assert revision in dict(leader["watch"])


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
