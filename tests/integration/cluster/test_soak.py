"""The soak, for real and short: the mixed load runs on three members, and there is a slope for each of them."""

import pytest

from benchmarks.cases.soak import UNITS, slopes, soak
from benchmarks.reports.figures import KVSTORE


@pytest.mark.deep
async def test_soak_reports_the_memory_growth_of_each_member():
    samples = await soak(KVSTORE, hours=600 / 3600, rate=1, virtual=True)
    assert samples.operations == 600
    found = slopes(samples)
    assert set(found) == {(name, kind) for name in ("m1", "m2", "m3") for kind in UNITS}
    for name in ("m1", "m2", "m3"):
        assert 0 < found[name, "own"][0] < found[name, "resident"][0]
