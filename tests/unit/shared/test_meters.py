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


def test_idle_clients_are_evicted_and_an_active_client_keeps_its_counters():
    usages = Usages()
    active = usages.of("10.0.0.1")
    assert active.of_user("ann") is usages.of("10.0.0.1", "ann")
    for number in range(3 * USAGES_MAX):
        active.seconds += 0.001
        usages.of(f"10.1.{number >> 8}.{number & 255}").seconds = 100
    assert len(usages.known) == USAGES_MAX
    assert usages.known["10.0.0.1", ""] is active
    assert ("10.1.0.0", "") not in usages.known


def test_busy_newcomers_do_not_evict_each_other():
    usages = Usages()
    for number in range(USAGES_MAX):
        usages.of(f"10.1.{number >> 8}.{number & 255}").seconds = 100
    for visitor in range(200):
        for number in range(5):
            usages.of(f"10.2.0.{number}").calls += 1
            usages.of(f"10.2.0.{number}").seconds += 0.001
        usages.of(f"10.3.0.{visitor}").seconds = 1
    assert [usages.of(f"10.2.0.{number}").calls for number in range(5)] == [200] * 5
