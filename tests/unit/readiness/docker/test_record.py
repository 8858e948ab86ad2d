"""The table of states and events in record.py."""

from dataclasses import FrozenInstanceError, fields, replace

import pytest

from kvstore.services.readiness.docker.description import Phase, read_container, sketch
from kvstore.services.readiness.docker.habits import Event
from kvstore.services.readiness.docker.healthcheck import Health, Verdict
from kvstore.services.readiness.docker.record import (
    Doubted,
    Fact,
    Knowledge,
    Listed,
    Listening,
    Noted,
    Probed,
    Record,
    Unparsable,
)
from tests.support.fixtures.docker import document

ID, NOW = "a" * 64, 1000.0
RUNNING = read_container(document())
SKETCHED = Record(sketch(ID, {}), hold_s=20)
CONFIRMED = SKETCHED.apply(RUNNING, NOW)
DOUBTED = CONFIRMED.apply(Doubted(False, "late"), NOW)


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (RUNNING, "CONFIRMED CONFIRMED CONFIRMED"),
        (Unparsable(sketch(ID, {}), "invalid"), "SKETCHED SKETCHED SKETCHED"),
        (Doubted(False, "late"), "SKETCHED DOUBTED DOUBTED"),
        *(
            (event, "SKETCHED CONFIRMED DOUBTED")
            for event in (Event(ID, "start", {}), Listed(True, {}), Probed(True), Listening(NOW, None))
        ),
        *((event, "SKETCHED CONFIRMED DOUBTED") for event in (Noted(version=1), *Fact)),
    ],
)
def test_the_knowledge_after_each_event(event, expected):
    found = [record.apply(event, NOW).knowledge for record in (SKETCHED, CONFIRMED, DOUBTED)]
    assert found == [Knowledge[name] for name in expected.split()]


def test_a_description_clears_only_the_error_and_the_stale_facts():
    record = SKETCHED
    for event in (*Fact, Doubted(False, "late")):
        record = record.apply(event, NOW)
    assert record.error == "late"
    record = record.apply(RUNNING, NOW)
    assert (record.error, record.facts) == ("", Fact.FOLLOWS_CRASH | Fact.LISTED_AS_EXITED)


def test_a_doubted_container_runs_until_it_loses_an_interface():
    assert DOUBTED.container is CONFIRMED.container and not DOUBTED.error
    assert DOUBTED.apply(Doubted(True, ""), NOW).container.phase is Phase.EXITED


def test_a_gap_still_limits_the_wait_after_a_restart_that_only_a_description_shows():
    record = CONFIRMED.apply(Listening(NOW, gap_since=NOW - 17), NOW)
    record = record.apply(replace(RUNNING, started_at=NOW, health=Health(Verdict.NO_RESULT)), NOW)
    assert record.apply(Probed(False), NOW).probe_deadline == NOW + 1.5


@pytest.mark.parametrize("value", [CONFIRMED, CONFIRMED.run, CONFIRMED.container])
def test_no_field_can_be_assigned(value):
    for field in fields(value):
        with pytest.raises(FrozenInstanceError):
            setattr(value, field.name, None)
