"""The comparison of two builds reports confirmed regressions, and nothing else."""

import contextlib
from unittest.mock import AsyncMock

import pytest

from benchmarks import previous


@contextlib.asynccontextmanager
async def scenario(bench, build):
    """A build is an iterator of the cost or the error after each start."""
    yield {"put": AsyncMock(side_effect=[next(build)] * previous.CONFIRMATION_TURNS)}


@pytest.mark.parametrize(
    ("costs", "is_reported"),
    [
        ([(1.25, 3)], False),
        ([(9, 9), (1, 1)], False),
        ([(1.3, 1), (1.3, 1)], True),
        ([(1, 4), (1, 4)], True),
        ([TimeoutError, TimeoutError], True),
    ],
)
def test_only_confirmed_regressions_are_reported(costs, is_reported, monkeypatch, tmp_path):
    monkeypatch.setattr(previous, "TURN_S", 0)
    monkeypatch.setitem(previous.AREAS, "store", lambda random: [("fake", scenario, {})])
    found = dict(previous.compare(iter([(1, 1)] * 2), iter(costs), "store", 1, tmp_path))
    assert list(found) == ["costs/store/put/fake"] * is_reported
