"""Addresses that flood or break the protocol have to wait when they connect again."""

from kvstore.transport.wire.address_penalties import ADDRESSES_MAX, FAULTS_BURST, AddressPenalties


def test_only_the_address_that_sent_a_flood_waits():
    penalties = AddressPenalties(2.0)
    assert penalties.wait_s("10.0.0.1", 100.0) == 0
    penalties.flooded("10.0.0.1", 100.0)
    assert (penalties.wait_s("10.0.0.1", 100.5), penalties.wait_s("10.0.0.2", 100.5)) == (1.5, 0)
    penalties.flooded("10.0.0.1", 101.0)  # restarts the penalty
    assert [penalties.wait_s("10.0.0.1", now) for now in (102.5, 103.0, 104.0)] == [0.5, 0, 0]


def test_penalties_are_limited_in_number_and_time():
    penalties = AddressPenalties(2.0)
    for number in range(2 * ADDRESSES_MAX):
        penalties.flooded(str(number), 100.0)
    penalized = [number for number in range(2 * ADDRESSES_MAX) if penalties.wait_s(str(number), 101.0)]
    assert penalized == list(range(ADDRESSES_MAX, 2 * ADDRESSES_MAX)), (
        "only the newest addresses are remembered"
    )
    penalties.flooded("a", 103.0)
    assert penalties.wait_s("a", 103.0) == 2.0
    assert penalties.wait_s(str(penalized[-1]), 103.0) == 0


def test_rare_protocol_errors_cause_no_penalty():
    penalties = AddressPenalties(2.0)
    for second in range(100):
        penalties.faulted("10.0.0.1", float(second))
    assert penalties.wait_s("10.0.0.1", 99.0) == 0


def test_frequent_protocol_errors_are_penalized_like_a_flood():
    """When too many addresses have caused errors, the oldest ones are forgotten."""
    penalties, addresses = AddressPenalties(2.0), [str(number) for number in range(2 * ADDRESSES_MAX)]
    forgotten, newest = addresses[0], addresses[-1]
    for address in (*addresses, *[forgotten, newest] * int(FAULTS_BURST)):
        assert penalties.wait_s(address, 100.0) == 0
        penalties.faulted(address, 100.0)
    assert (penalties.wait_s(forgotten, 100.0), penalties.wait_s(newest, 100.0)) == (0, 2.0)
