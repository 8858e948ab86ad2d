"""The agent runs a job again for each reason that the job declares, and for no other."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvstore.up.agent import jobs
from kvstore.up.agent.health import Health

pytestmark = pytest.mark.slow
TICK_S = 0.01


@pytest.mark.parametrize("reason", ["none", "key", "file", "poll", "period", "failure", "work left"])
async def test_a_job_runs_again_only_for_a_reason(site, tmp_path, monkeypatch, reason):
    monkeypatch.setattr(jobs, "TICK_S", TICK_S)
    health, path, was_failing = Health(), tmp_path / "input", []

    async def run():
        was_failing.append(health.is_failing("work"))
        revision = (await site.admin.get("input")).revision
        # The changes follow the read, but precede the end of the run.
        await site.admin.put("input" if reason == "key" else "other", "new")
        if reason == "file":
            path.write_text("x" * len(was_failing))
        if reason == "failure":
            raise OSError("no space")
        return None if reason == "work left" else revision

    job = jobs.Job(
        name="work",
        keys=["input"],
        files=[path],
        period_s=TICK_S if reason == "period" else 1e6,
        poll=AsyncMock(return_value=reason == "poll"),
        run=run,
    )
    running = jobs.run_job(job, site.admin, health, lambda: len(was_failing) < 2)
    if reason == "none":
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(running, 100 * TICK_S)
        assert was_failing == [False]
    else:
        await asyncio.wait_for(running, 20)
        assert was_failing == [False, reason == "failure"]
