"""Tests the built-in load balancer (round robin, least requests, weights, zones and ejections), and the zone
preference used for other proxies. An ejection temporarily excludes a failing instance from traffic.
"""

import math
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.catalog.candidates import in_zone
from kvstore.catalog.instance import Instance, State
from kvstore.services.proxy.balance import Algorithm, Candidate, LoadBalancer
from kvstore.services.proxy.ejection import EjectionPolicy, OutlierDetector


def instance(name, weight=100, zone=""):
    return Instance(service="web", id=name, address=f"{name}:80", weight=weight, zone=zone)


def picks(balancer, count, now=0.0, exclude=()):
    """Returns the IDs of the next `count` picks, with "-" if no instance can be picked."""
    chosen = [balancer.rotation.pick(now, exclude) for _ in range(count)]
    return " ".join(candidate.instance.id if candidate else "-" for candidate in chosen)


def balancer_of(*instances, algorithm=Algorithm.ROUND_ROBIN, zone=""):
    balancer = LoadBalancer(Candidate, EjectionPolicy(consecutive_failures=2, base_s=1.0), algorithm, zone)
    balancer.set_instances(instances)
    return balancer


def refuse_connection(balancer, name, now):
    balancer.record_failure(name, now, is_connected=False)


@pytest.mark.parametrize(
    ("instances", "expected"),
    [
        ([instance("a"), instance("b"), instance("c")], "a b c a b c a"),
        ([instance("a", 3), instance("b", 1)], "a a b a a a b a"),
        ([instance("a"), replace(instance("b"), state=State.DRAINING)], "a a a"),
        ([instance("a", 0)], "-"),
    ],
)
def test_ready_instances_take_turns_by_weight(instances, expected):
    balancer = balancer_of(*instances)
    assert picks(balancer, len(expected.split())) == expected
    assert balancer.rotation.is_empty() is (expected == "-")


def test_new_instance_gets_the_next_request_and_others_stay_ejected():
    balancer = balancer_of(instance("a"), instance("b"))
    assert picks(balancer, 3) == "a b a"
    refuse_connection(balancer, "a", 10.0)
    balancer.set_instances([instance("a"), instance("b"), instance("c")])
    assert picks(balancer, 4, now=10.5) == "c b c b"


def test_instance_that_refused_a_connection_is_ejected():
    balancer = balancer_of(instance("a"), instance("b"))
    refuse_connection(balancer, "a", 10.0)
    assert balancer.ejection_left_s("a", 10.25) == 0.75
    assert picks(balancer, 3, now=10.9) == "b b b"
    assert picks(balancer, 1, now=10.9, exclude=["b"]) == "a"
    assert "a" in picks(balancer, 2, now=11.0)


def test_all_instances_get_requests_if_all_are_ejected():
    balancer = balancer_of(instance("a"), instance("b"))
    refuse_connection(balancer, "a", 10.0)
    refuse_connection(balancer, "b", 10.0)
    assert sorted(picks(balancer, 2, now=10.1).split()) == ["a", "b"]
    balancer.record_success("b", sent_at=10.1, now=10.2)
    assert picks(balancer, 2, now=10.2) == "b b"


def test_new_announcement_ends_the_ejection_and_keeps_the_requests_in_flight():
    balancer = balancer_of(instance("a"))
    refuse_connection(balancer, "a", 10.0)
    balancer.rotation.pick(10.0).in_flight_count = 3
    balancer.set_instances([replace(instance("a"), since_ms=99), instance("b")])
    assert "a" in picks(balancer, 2, now=10.1)
    assert {candidate.instance.id: candidate.in_flight_count for candidate in balancer.candidates()} == {
        "a": 3,
        "b": 0,
    }
    balancer.set_instances([replace(instance("a"), address="elsewhere:80")])
    assert [candidate.in_flight_count for candidate in balancer.candidates()] == [0]


@pytest.mark.parametrize(
    ("in_flight", "expected"),
    [
        ({"a": 0, "b": 0, "c": 0}, "a b c"),  # ties are broken by round robin
        ({"a": 1, "b": 0, "c": 0}, "b c b"),
        ({"a": 2, "b": 1, "c": 2}, "b b b"),
    ],
)
def test_least_requests(in_flight, expected):
    balancer = balancer_of(*(instance(name) for name in in_flight), algorithm=Algorithm.LEAST_REQUESTS)
    for candidate in balancer.candidates():
        candidate.in_flight_count = in_flight[candidate.instance.id]
    assert picks(balancer, 3) == expected


def test_least_requests_respects_weights():
    balancer = balancer_of(instance("a", 200), instance("b", 100), algorithm=Algorithm.LEAST_REQUESTS)
    # With nothing in flight, the weights decide.
    assert Counter(picks(balancer, 6).split()) == {"a": 4, "b": 2}
    for candidate in balancer.candidates():
        candidate.in_flight_count = 3
    assert picks(balancer, 2) == "a a"


@pytest.mark.parametrize(
    ("available", "picked"),
    [
        ("n1 n2 n3 s1 s2 s3 w1 w2 w3", "n1 n2 n3"),
        ("n1 s1 s2 s3 w1 w2 w3", "n1 s1 s2 s3 w1 w2 w3"),  # zone n has 1 instance, the average has 7 / 3
        ("s1 w1", "s1 w1"),
    ],
)
def test_preferred_zone_needs_half_of_the_average_weight(available, picked):
    balancer = balancer_of(*(instance(name, zone=name[0]) for name in available.split()), zone="n")
    assert " ".join(sorted(set(picks(balancer, 20).split()))) == picked


def test_ejected_instances_do_not_count_for_the_preferred_zone():
    names = ("n1", "n2", "s1", "s2", "s3", "s4")
    balancer = balancer_of(*(instance(name, zone=name[0]) for name in names), zone="n")
    refuse_connection(balancer, "n1", 0.0)
    assert set(picks(balancer, 20, now=0.5).split()) == {"n2", "s1", "s2", "s3", "s4"}
    assert set(picks(balancer, 20, now=1.0).split()) == {"n1", "n2"}


STEP = st.one_of(
    st.tuples(st.just("set"), st.dictionaries(st.sampled_from("abcde"), st.integers(0, 9))),
    st.tuples(st.just("pick"), st.frozensets(st.sampled_from("abcde"))),
    st.tuples(st.just("busy"), st.tuples(st.sampled_from("abcde"), st.integers(0, 3))),
    st.tuples(st.just("fail"), st.tuples(st.sampled_from("abcde"), st.booleans())),
    st.tuples(st.just("wait"), st.floats(0, 3)),
)


@given(st.lists(STEP, max_size=60), st.sampled_from(Algorithm), st.sampled_from(("", "n")))
def test_some_instance_is_always_picked(steps, algorithm, zone):
    balancer = balancer_of(algorithm=algorithm, zone=zone)
    eligible = set()
    now = 0.0
    for kind, value in steps:
        if kind == "set":
            zones = {name: "n" if name < "c" else "s" for name in value}
            balancer.set_instances([instance(name, value[name], zones[name]) for name in sorted(value)])
            eligible = {name for name, weight in value.items() if weight}
        elif kind == "pick":
            chosen = balancer.rotation.pick(now, value)
            assert (chosen is None) == (not eligible - value)
            assert chosen is None or chosen.instance.id in eligible - value
            assert balancer.rotation.is_empty() == (not eligible)
        elif kind == "busy":
            for candidate in balancer.candidates():
                if candidate.instance.id == value[0]:
                    candidate.in_flight_count = value[1]
        elif kind == "fail":
            balancer.record_failure(value[0], now, is_connected=value[1])
        else:
            now += value


LOCAL, REMOTE, NO_ZONE = instance("a", zone="z1"), instance("b", zone="z2"), instance("c")
ZERO_WEIGHT, DRAINING = instance("d", 0, "z1"), replace(LOCAL, id="e", state=State.DRAINING)


@pytest.mark.parametrize(
    ("instances", "expected"),
    [
        ([LOCAL, REMOTE, NO_ZONE], "a"),
        ([REMOTE, NO_ZONE], "bc"),
        ([ZERO_WEIGHT, REMOTE], "db"),
        ([DRAINING, REMOTE], "eb"),
        ([LOCAL, replace(REMOTE, id="f", state=State.DRAINING), REMOTE], "af"),
        ([], ""),
    ],
)
def test_preferred_zone_or_all_instances(instances, expected):
    assert "".join(chosen.id for chosen in in_zone(instances, "z1")) == expected


POLICY = EjectionPolicy(consecutive_failures=3, base_s=1.0, max_s=8.0, max_share=0.5)
NEVER = -math.inf
# Each step is (time, an instance's name followed by the results of its requests, expected end of its ejection).
# -  request failed      +  request succeeded
# x  connection failed   <  request succeeded, but was sent two seconds earlier
CASES = {
    "three failures in a row": [(5.0, "a--", NEVER), (5.0, "a-", 6.0), (5.5, "a-----", 6.0)],
    "a success resets the count": [(5.0, "a--+--", NEVER), (5.2, "a-", 6.2)],
    "one failed connection": [(5.0, "ax", 6.0)],
    "a failure after an ejection doubles its duration": [
        *((0.0, "a---", 1.0), (1.0, "a-", 3.0), (3.0, "a-", 7.0), (7.0, "a-", 15.0), (15.0, "a-", 23.0)),
    ],
    "a success after an ejection": [(0.0, "a---", 1.0), (1.1, "a+--", 1.0), (1.2, "a-", 3.2)],
    "a success long after an ejection resets its duration": [
        (0.0, "a---", 1.0),
        (2.0, "a+--", NEVER),
        (2.0, "a-", 3.0),
    ],
    "responses during an ejection": [(5.0, "a---", 6.0), (5.5, "a<", 6.0), (5.5, "a+", 5.5)],
    "at most half of the instances are ejected": [
        (0.0, "a---", 1.0),
        (0.5, "b---", 1.5),
        (0.5, "c---", NEVER),
        (1.0, "c-", 2.0),
    ],
    "failed connections are exempt from that limit": [
        *((0.0, f"{name}x", 1.0) for name in "abc"),
        (0.0, "d---", 1.0),
    ],
}


def new_detector(policy=POLICY):
    detector = OutlierDetector(policy)
    detector.set_instances("abcd")
    return detector


@pytest.mark.parametrize("steps", CASES.values(), ids=CASES)
def test_ejections(steps):
    detector = new_detector()
    for now, (name, *results), expected_end in steps:
        for result in results:
            if result in "+<":
                detector.record_success(name, now - 2 * (result == "<"), now)
            else:
                detector.record_failure(name, now, is_connected=result == "-")
        assert detector.ejected_until(name) == expected_end


def test_a_threshold_of_zero_ejects_only_after_refused_connections():
    detector = new_detector(EjectionPolicy(consecutive_failures=0))
    assert {detector.record_failure("a", 0.0, is_connected=True) for _ in range(50)} == {None}
    assert detector.record_failure("a", 0.0, is_connected=False) == 1.0


def test_records_of_removed_instances_are_dropped():
    detector = new_detector()
    for name in "ab":
        detector.record_failure(name, 0.0, is_connected=False)
    detector.set_instances("bcd")
    detector.set_instances("abcd")
    detector.reset("b")
    assert (detector.ejected_until("a"), detector.ejected_until("b")) == (NEVER, NEVER)


def test_an_instance_on_trial_gets_one_request_per_second_unless_there_is_no_other():
    balancer = balancer_of(instance("a"), instance("b"), instance("c"))
    balancer.by_id["a"].next_trial_at = balancer.by_id["b"].next_trial_at = 1.0
    for now in (1.0, 2.0):
        assert Counter(picks(balancer, 30, now).split()) == {"a": 1, "b": 1, "c": 28}
    assert Counter(picks(balancer, 30, 2.5, exclude=["c"]).split()).keys() == {"a", "b"}
    balancer.set_instances([instance("a", weight=99), instance("c")])
    assert picks(balancer, 30, 2.5).count("a") >= 10, "a changed instance is no longer on trial"


def test_least_requests_applies_to_the_turns_of_an_instance_on_trial():
    balancer = balancer_of(instance("a"), instance("b"), instance("c"), algorithm=Algorithm.LEAST_REQUESTS)
    balancer.by_id["a"].next_trial_at = 1.0
    balancer.by_id["b"].in_flight_count, balancer.by_id["c"].in_flight_count = 5, 1
    assert picks(balancer, 4) == "c c c c"
