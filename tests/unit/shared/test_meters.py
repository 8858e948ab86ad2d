"""Histograms, health check counters and usage by client."""

from kvstore.shared.meters import DISK_SECONDS, USAGES_MAX, HealthMeter, Histogram, Usages, doubling


def test_a_value_equal_to_a_bucket_bound_is_counted_in_that_bucket():
    assert doubling(0.001, 4) == (0.001, 0.002, 0.004, 0.008)
    assert DISK_SECONDS[-1] == 8.192
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 9.0):
        histogram.observe(value)
    assert histogram.counts == [2, 2, 1]
    assert (histogram.sum, histogram.count) == (14.0, 5)
    histogram.observe(0.5, 16)  # one sample that represents 16 values
    assert (histogram.counts, histogram.sum) == ([18, 2, 1], 22.0)


def test_probes_are_remembered_by_check():
    meter = HealthMeter()
    for passed in (True, True, False):
        meter.record_check("readyz", "disk", passed)
    meter.record_health(True)
    assert meter.checks == {("readyz", "disk"): [0, 2, 1]}
    assert (meter.successes, meter.failures) == (1, 0)


def test_clients_with_the_least_usage_are_evicted_first():
    usages = Usages()
    usages.of("10.0.0.1").seconds = 5
    assert usages.of("10.0.0.1").of_user("ann") is usages.of("10.0.0.1", "ann")
    for number in range(2 * USAGES_MAX):
        usages.of(f"10.1.{number >> 8}.{number & 255}")
    assert len(usages.known) == USAGES_MAX
    assert usages.of("10.0.0.1").seconds == 5
