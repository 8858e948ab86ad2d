"""A short run of the soak benchmark: a mixed load on three members yields a memory growth rate for each member."""

import pytest

from benchmarks.cases.soak import UNITS, slopes, soak
from benchmarks.reports.figures import KVSTORE


@pytest.mark.deep
async def test_soak_reports_the_memory_growth_of_each_member():
    samples = await soak(KVSTORE, hours=600 / 3600, rate=1, virtual=True)
    assert samples.operations == 600
    growth = slopes(samples)
    assert set(growth) == {(name, kind) for name in ("m1", "m2", "m3") for kind in UNITS}
    for name in ("m1", "m2", "m3"):
        assert 0 < growth[name, "own"][0] < growth[name, "resident"][0]
