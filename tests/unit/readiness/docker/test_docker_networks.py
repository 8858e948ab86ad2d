"""Tests the choice among a container's networks, and the advice if the chosen address does not work."""

import pytest

from kvstore.services.readiness.announcer import Plan
from kvstore.services.readiness.checks.probe import Failure
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.plans import ContainerPlans
from tests.support.fixtures.docker import containers_with, document, labelled, states

IPV4, IPV6 = {"IPAddress": "172.19.0.2"}, {"IPAddress": "", "GlobalIPv6Address": "fd00::2"}
FRONT = {"front": {"IPAddress": "172.18.0.2"}}


def created_in_back(networks, isolated_versions, **labels):
    """Returns a Containers object with one container, which was created in the internal network `back`."""
    containers = containers_with(document(mode="back", networks=networks, **labelled(**labels)))
    options = {f"com.docker.network.bridge.gateway_mode_ipv{each}": "isolated" for each in isolated_versions}
    back = {"Name": "back", "Driver": "bridge", "Internal": True, "Options": options}
    containers.site = Site(name="host", is_local=True)
    containers.site.set_networks([back, {"Name": "front", "Driver": "bridge"}])
    return containers


@pytest.mark.parametrize(
    ("attachment", "isolated_versions", "ip"),
    [
        (IPV4, [], "172.19.0.2"),
        (IPV4, [4], "172.18.0.2"),
        (IPV6 | IPV4, [4], "172.18.0.2"),
        (IPV6 | IPV4, [6], "172.19.0.2"),
        (IPV6, [4], "[fd00::2]"),
        (IPV6, [6], "172.18.0.2"),
    ],
)
def test_an_isolated_address_is_chosen_last(attachment, isolated_versions, ip):
    assert states(created_in_back({"back": attachment} | FRONT, isolated_versions)) == {f"{ip}:80": "ready"}


@pytest.mark.parametrize(("others", "labels"), [({}, {}), (FRONT, {"network": "back"})])
@pytest.mark.parametrize("is_in_container", [False, True])
def test_an_isolated_network_is_used_if_it_is_named_or_the_only_one(others, labels, is_in_container):
    containers = created_in_back({"back": IPV4} | others, [4], **labels)
    containers.site.is_announcer_in_container = is_in_container
    assert states(containers) == {"172.19.0.2:80": "ready"}


def test_an_announcer_in_a_container_does_not_guess_the_network():
    containers = created_in_back({"back": IPV4} | FRONT, [4])
    containers.site.is_announcer_in_container = True
    assert "choose one with the label kvstore.network" in containers.desired()[1]["a"]


@pytest.mark.parametrize(
    ("attachment", "isolated_versions", "failure", "advice"),
    [
        (IPV4, [], Failure.NO_LISTENER, "listen on 0.0.0.0"),
        (IPV6 | IPV4, [], Failure.NO_LISTENER, "listen on 0.0.0.0"),
        (IPV6, [], Failure.NO_LISTENER, "listen on ::"),
        (IPV4, [4], Failure.UNREACHABLE, "the isolated network back: use another network"),
        (IPV4, [], Failure.UNREACHABLE, "the check failed"),
    ],
)
def test_the_advice_fits_the_network(attachment, isolated_versions, failure, advice):
    containers = created_in_back({"back": attachment}, isolated_versions)
    plans = ContainerPlans(containers, lambda instance, check: Plan(instance, check=check))
    plans()
    [entry] = plans.details(lambda key: ("the check failed", failure)).containers
    assert entry.problem.endswith(advice)
