"""Tests the metric samples that a member keeps for the console, which cover the last hour."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.member.console.history import (
    INTERVAL_S,
    KEPT,
    NOT_MEASURED,
    TRIMMED_AT,
    History,
    Sampler,
    latency,
)
from kvstore.shared.meters import DISK_SECONDS, REQUEST_SECONDS, Histogram


def test_history_keeps_one_hour():
    history = History()
    for at in range(1, TRIMMED_AT + 2):
        history.add(at, 10 * at, (at, 0, 0, 0, 0, 0))
    all_samples = history.since(0)
    assert len(all_samples.at) == len(all_samples.writes) == len(all_samples.revision) == KEPT
    recent = history.since(TRIMMED_AT - 1)
    assert list(recent.at) == [TRIMMED_AT, TRIMMED_AT + 1] and recent.revision[-1] == 10 * (TRIMMED_AT + 1)
    assert not history.since(TRIMMED_AT + 1).at


def test_latency_between_two_histogram_states():
    histogram = Histogram((0.001, 0.002, 0.004))
    histogram.observe(9.0, 50)
    before = histogram.sum, tuple(histogram.counts)
    assert latency(before, before, histogram.bounds) == (NOT_MEASURED, NOT_MEASURED)
    histogram.observe(0.0015, 98)
    histogram.observe(0.003, 2)
    mean, p99 = latency(before, (histogram.sum, tuple(histogram.counts)), histogram.bounds)
    assert mean == pytest.approx(1.53) and p99 == pytest.approx(3.0)


def test_rates_and_latencies_of_a_sample():
    request_histograms = Histogram(REQUEST_SECONDS), Histogram(REQUEST_SECONDS)
    syncs = Histogram(DISK_SECONDS)
    machine = SimpleNamespace(revision=100, meter=SimpleNamespace(ranges=7))
    calls = SimpleNamespace(all=lambda: [SimpleNamespace(requests=request_histograms)])
    history = History()
    sampler = Sampler(
        history, *cast(Any, (machine, calls, SimpleNamespace(sync_seconds=syncs), lambda: 5000.9))
    )
    sampler.tick(1.0)
    sampler.tick(1.0 + INTERVAL_S / 2)
    assert not history.since(0).at, "the first figures need two samples"
    machine.revision, machine.meter.ranges = 150, 17
    request_histograms[1].observe(0.001, 16)
    syncs.observe(0.002)
    sampler.tick(1.0 + INTERVAL_S)
    machine.revision = 90  # an installed snapshot lowers the revision
    sampler.tick(1.0 + 2 * INTERVAL_S)
    samples = history.since(0)
    assert list(samples.at) == [5000, 5000]
    assert list(samples.writes) == [10, 0] and list(samples.reads) == [2, 0]
    assert samples.call_ms[0] == pytest.approx(1) and samples.sync_ms[0] == pytest.approx(2)
    assert list(samples.call_ms)[1] == NOT_MEASURED
