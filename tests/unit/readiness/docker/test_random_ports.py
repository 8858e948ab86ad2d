"""Invariant: no other host sends a request to a port that a container's engine chose at random."""

import pytest

from kvstore.catalog.instance import Guard, encode
from kvstore.catalog.instance_table import Item
from kvstore.services.readiness.announcer import Plan
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.plans import ContainerPlans
from kvstore.services.routing.view import View
from tests.support.fixtures.docker import HOST, document, published

UP = Guard("this-boot", 1, "run")


def container(requested, actual="32768", name="a", **labels):
    """Returns a container that was started with `-p HOST:REQUESTED:80`, or with -P if `requested` is None."""
    described = document(name, ports=published(HOST, port=actual), labels=labels)
    described["HostConfig"] |= (
        {"PublishAllPorts": True} if requested is None else {"PortBindings": published(HOST, port=requested)}
    )
    return described


def containers_of(*documents, guard=UP, store=HOST, **site):
    containers = Containers(Site(HOST, guard=guard, store_addresses=(store,), **site))
    for described in documents:
        containers.apply_description(described["Id"], described, containers.version(described["Id"]))
    return containers


def hosts_that_use(containers):
    (labels,) = containers.desired()[0].values()
    views = {boot: View(boot=boot) for boot in ("this-boot", "other-boot")}
    for view in views.values():
        view.load([Item(labels.instance.key, encode(labels.instance))], 1, 0.0)
    return [boot for boot, view in views.items() if view.serving()]


@pytest.mark.parametrize("requested", ["", "0", None])
def test_only_its_own_host_uses_a_random_port(requested):
    assert hosts_that_use(containers_of(container(requested))) == ["this-boot"]


@pytest.mark.parametrize(
    ("requested", "actual"), [("20000-20019", "20003"), ("8080", "8080"), ("40000", "40000")]
)
def test_every_host_uses_a_port_that_the_user_named(requested, actual):
    assert len(hosts_that_use(containers_of(container(requested, actual)))) == 2


def test_a_named_port_is_preferred_to_a_random_one():
    described = container("8080")
    described["HostConfig"]["PortBindings"]["80/tcp"] += published(HOST, port="")["80/tcp"]
    described["NetworkSettings"]["Ports"]["80/tcp"] += published(HOST, port="8080")["80/tcp"]
    (labels,) = containers_of(described).desired()[0].values()
    assert labels.instance.address == f"{HOST}:8080" and not labels.has_random_port


def test_a_random_port_is_served_by_no_host_if_its_host_is_unknown_and_there_may_be_others():
    containers = containers_of(container(""), guard=None)
    assert not hosts_that_use(containers) and "publish a range" in str(containers.desired()[1])
    for site in ({"store": "127.0.0.1"}, {"allows_local_addresses": True}):
        assert hosts_that_use(containers_of(container(""), guard=None, **site))


def test_each_service_is_told_its_own_free_range():
    documents = [
        container("20000-20019", "20003", "a"),
        container("", "32768", "b", **{"kvstore.service": "shop"}),
        container("", "32769", "c", **{"kvstore.service": "wiki"}),
    ]
    plans = ContainerPlans(containers_of(*documents), lambda instance, check: Plan(instance, check=check))
    plans()
    warnings = {each.name: " ".join(each.warnings) for each in plans.details(lambda _: ("", None)).containers}
    assert warnings.keys() == {"b", "c"}
    assert f"-p {HOST}:20020-20039:80" in warnings["b"] and f"-p {HOST}:20040-20059:80" in warnings["c"]
