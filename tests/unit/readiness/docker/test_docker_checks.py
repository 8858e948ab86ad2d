"""How a container on a bridge of the announcer's host is checked."""

import pytest

from kvstore.catalog.instance import State
from kvstore.services.readiness.checks.probe import CheckTarget
from tests.support.fixtures.docker import containers_with, document, labelled, published


def on_bridge(*descriptions):
    containers = containers_with()
    for description in descriptions:
        containers.apply_description(description["Id"], description, 0, interfaces={"front": "veth0000001"})
    return containers


@pytest.mark.parametrize(
    ("labels", "check", "target"),
    [
        ({}, "tcp", CheckTarget("172.18.0.2:80")),
        ({"check": "none"}, "", CheckTarget()),
        ({"check": "/", "route": "*.a.example,b.example/x"}, "/", CheckTarget(host="b.example")),
        ({"check": "/", "route": "*.a.example"}, "/", CheckTarget(host="www.a.example")),
        ({"check": "http://localhost:81/up"}, "http://172.18.0.2:81/up", CheckTarget()),
        ({"check": "http://localhost:8080/up"}, "http://localhost:8080/up", CheckTarget()),
        (
            {"check": "http://localhost.example/", "route": "a.example"},
            "http://localhost.example/",
            CheckTarget(),
        ),
    ],
)
def test_effective_check(labels, check, target):
    (entry,) = on_bridge(document(ports=published("0.0.0.0"), **labelled(**labels))).desired()[0].values()
    assert (entry.check, entry.target) == (check, target)


@pytest.mark.parametrize(
    ("route", "interval_s", "has_replica", "state"),
    [
        ("a.example", 0, False, State.READY),
        ("a.example", 2, False, State.STARTING),
        ("a.example", 0, True, State.STARTING),
        ("", 0, False, State.STARTING),
    ],
)
def test_healthcheck_is_awaited_unless_the_site_would_be_down(route, interval_s, has_replica, state):
    new = document("b", state={"Health": {"Status": "starting"}}, **labelled(route=route))
    new["Config"]["Healthcheck"] = {"Interval": interval_s * 10**9}
    *_, entry = on_bridge(new, *[document(ports=published("0.0.0.0"))] * has_replica).desired()[0].values()
    assert entry.instance.state is state


@pytest.mark.parametrize("exists", [True, False])
def test_without_the_engine_a_container_stays_while_its_interface_exists(exists):
    containers = on_bridge(document())
    containers.doubt(*containers.running(), lambda _: exists)
    assert bool(containers.desired()[0]) == exists
