"""The Kubernetes replay has the recorded mix, and detects wrong results."""

import subprocess
import sys
from collections import Counter

import pytest

from benchmarks.cases.workloads import kubernetes_replay
from benchmarks.cases.workloads.kubernetes import control_plane
from benchmarks.cases.workloads.kubernetes_mix import PODS, Request, Verb, Wave, generate
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import percentile
from tools.launcher.programs import program_path


@pytest.mark.slow
def test_the_command_line_lists_the_case():
    usage = subprocess.check_output([sys.executable, "-m", "benchmarks", "--help"], text=True)
    assert "\n  kubernetes " in usage


@pytest.mark.parametrize("seed", [1, 2])
def test_the_mix_matches_the_recording(seed):
    waves = list(generate(seed))
    assert waves == list(generate(seed))
    verbs = Counter(request.verb for wave in waves for request in wave.requests)
    recorded = {Verb.CREATE: 3098, Verb.UPDATE: 5160, Verb.DELETE: 868, Verb.STALE_DELETE: 366}
    assert {verb: verbs[verb] for verb in recorded} == pytest.approx(recorded, rel=0.05)
    in_flight = [wave.concurrency for wave in waves for _ in wave.requests]
    assert [percentile(in_flight, share) for share in (0.5, 0.9, 1)] == [3, 13, 55]


@pytest.mark.deep
async def test_a_member_passes_and_wrong_results_fail(tmp_path, monkeypatch):
    async with control_plane(program_path("kvstore"), tmp_path) as (_, replay):
        await replay.run(generate(1, 400))
        assert replay.event_count > 150
        key = next(iter(replay._stored))
        replay._stored[key] = replay._stored[key]._replace(value_hash=0)
        with pytest.raises(LoadFailed, match=r"wrong result of .*GET"):
            await replay.run([Wave(1, [Request(Verb.GET, PODS, key)])])
        monkeypatch.setattr(kubernetes_replay, "WAIT_S", 0.01)
        replay._watched[PODS].pop()
        with pytest.raises(LoadFailed, match="counting the events of pods"):
            await replay.run([])
