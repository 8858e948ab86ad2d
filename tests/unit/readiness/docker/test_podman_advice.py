"""Addresses and advice fit the engine."""

import json

import pytest

from kvstore.services.readiness.announcer import Plan
from kvstore.services.readiness.docker.habits import DOCKER, PODMAN
from kvstore.services.readiness.docker.plans import ContainerPlans
from tests.support.fixtures.docker import document, healthcheck, published
from tests.support.fixtures.docker_host import DockerHost

FAILURE = {"Start": "2026-01-31T12:01:00Z", "End": "2026-01-31T12:01:01Z", "ExitCode": 1}
UNHEALTHY = {"Status": "unhealthy", "FailingStreak": 1, "Log": [FAILURE]}


def containers_of(*documents, pod=None, **site):
    """Returns the announcer's containers under `kvctl up` and Podman. `site` sets fields of Site."""
    containers = DockerHost().containers
    for name, value in {"habits": PODMAN, "is_local": True, **site}.items():
        setattr(containers.site, name, value)
    for each in documents:
        assert containers.apply_description(each["Id"], each, 0, pod)
    return containers


@pytest.mark.parametrize("fields", [{}, {"networks": {}}, {"labels": {"kvstore.network": "front"}}])
def test_a_rootless_container_needs_a_published_port(fields):
    documents = document("a", ports=published("127.0.0.1"), **fields), document("b", **fields)
    desired, problems = containers_of(*documents, is_rootless=True).desired()
    (labels,) = desired.values()
    assert labels.instance.address == "127.0.0.1:8080" and labels.target.is_forwarded
    assert "recreate it with `-p 127.0.0.1::80`" in problems["b"]


@pytest.mark.parametrize(
    "site",
    [{"is_rootless": False}, {"habits": DOCKER}, {"guard": None}, {"is_announcer_in_container": True}],
)
def test_a_proxy_that_may_reach_the_network_needs_no_published_port(site):
    desired, problems = containers_of(document(), **{"is_rootless": True, **site}).desired()
    assert [labels.instance.address for labels in desired.values()] == ["172.18.0.2:80"] and not problems


@pytest.mark.parametrize(
    ("second", "is_problem"),
    [
        ({}, False),
        ({"labels": {"kvstore.route": "other.example"}}, True),
        ({"healthcheck": healthcheck(retries=1), "state": {"Health": UNHEALTHY}}, True),
    ],
)
def test_a_pod_is_one_instance(second, is_problem):
    desired, problems = containers_of(document("a"), document("b", **second), pod=document("p")).desired()
    assert [labels.instance.name for labels in desired.values()] == ["a"]
    assert bool(problems) == is_problem


@pytest.mark.parametrize(("program", "other"), [("podman", "docker"), ("docker", "podman")])
def test_the_status_names_the_command_of_the_engine(program, other):
    host = DockerHost()
    host.containers.site.habits = PODMAN if program == "podman" else DOCKER
    for name in "ab":
        host.engine.start(document(name))
    host.engine.pause("a")
    host.engine.exit("b", 3, restarts=True)
    text = json.dumps(host.status(None, host.settle()))
    assert f"`{program} unpause a`" in text and f"`{program} logs b`" in text and other not in text.lower()


@pytest.mark.parametrize(
    ("is_rootless", "labels", "warns"),
    [(True, {}, True), (True, {"kvstore.check": "/"}, False), (False, {}, False)],
)
def test_the_status_names_the_label_if_the_listener_is_invisible(is_rootless, labels, warns):
    containers = containers_of(document(ports=published("127.0.0.1"), labels=labels), is_rootless=is_rootless)
    plans = ContainerPlans(containers, lambda instance, check: Plan(instance, check=check))
    assert len(plans()) == 1
    assert ("set the label kvstore.check" in plans.details(lambda key: ("", None)).encode()) == warns
