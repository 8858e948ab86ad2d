"""Containers never share requests or a port silently, and no labeled container is ignored silently."""

import random

import pytest

from kvstore.catalog.instance import Guard
from kvstore.services.readiness.announcer import Plan
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.lineage import Listing, Origin, superseded
from kvstore.services.readiness.docker.plans import ContainerPlans
from tests.support.depth import scaled
from tests.support.fixtures.docker import document, published


class Host:
    """The decisions of the announcer of `kvctl up`. Each container is a Compose project with a one-letter name."""

    def __init__(self, claims=()):
        self.containers = Containers(Site(name="host", guard=Guard(run="run")))
        self.claims = list(claims)
        self.containers.claims_of = lambda service: [
            claim for claim in self.claims if claim.service == service
        ]
        self.plans = ContainerPlans(self.containers, lambda instance, check: Plan(instance, check=check))
        self.documents, self.year = {}, 2000

    def send(self, action, name, **attributes):
        attributes |= {"name": name, **self.documents[name]["Config"]["Labels"]}
        actor = {"ID": name * 64, "Attributes": attributes}
        return self.containers.apply_event({"Type": "container", "Action": action, "Actor": actor})

    def run(self, name, labels, joins=None, state=(), **fields):
        self.year += 1
        state = dict(state, StartedAt=f"{self.year}-01-01T00:00:00Z")
        networks = {"front": {"IPAddress": f"172.18.0.{ord(name)}"}}
        self.documents[name] = described = document(name, state=state, networks=networks, **fields)
        described["Config"]["Labels"] = {f"kvstore.{key}": value for key, value in labels.items()}
        described["Config"]["Labels"]["com.docker.compose.project"] = name
        for container_id in self.send("start", name):
            version = self.containers.version(container_id)
            self.containers.apply_description(container_id, described, version, self.documents.get(joins))

    def services(self):
        return {plan.instance.name: plan.instance.service for plan in self.plans().values()}

    def report(self):
        self.plans()
        return {entry.name: entry for entry in self.plans.details(lambda key: ("", None)).containers}

    def settle_claims(self):
        self.plans()
        claims = list({claim[:2]: claim for claim in self.claims + self.plans.listed}.values())
        released = superseded(claims, self.plans.listed)
        # Each announcer also deletes those claims of its own service that no instance lists.
        listed = {listing[:2] for listing in self.plans.listed}
        released += [claim for claim in claims if claim[:2] not in listed and claim.service in dict(listed)]
        self.claims = [claim for claim in claims if claim not in released]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_projects_share_requests_only_by_their_present_labels_and_with_a_warning(seed):
    rng, host, routes = random.Random(seed), Host(), {}
    for _ in range(40):
        name, action = rng.choice("abc"), rng.choice(["recreate", "recreate", "remove", "restart kvstore"])
        if routes.pop(name, None):
            host.send("destroy", name)
        if action != "remove":
            routes[name] = {f"{letter}.example" for letter in rng.sample("vwxyz", rng.randint(1, 2))}
        if action == "restart kvstore":
            host = Host(host.claims)
        for each in routes:
            host.run(each, {"service": "app", "route": ",".join(sorted(routes[each]))})
        services = host.services()
        host.settle_claims()
        assert host.services() == services
        report = host.report()
        for each, own in routes.items():
            peers = [routes[other] for other in routes if other != each and services[other] == services[each]]
            received = {claim.route for claim in host.claims if claim.service == services[each]}
            assert not peers or any(own & peer for peer in peers)
            assert received == own.union(*peers)
            assert (each in report) == bool(peers)


@pytest.mark.parametrize(("route", "service"), [("a.example", "app"), ("b.example", "app.b")])
@pytest.mark.parametrize("host_of_a", ["host", "remote"])
def test_a_project_s_own_claim_does_not_make_it_a_replica(host_of_a, route, service):
    host = Host(
        [
            Listing("app", f"{name}.example", Origin(at, name, name))
            for name, at in (("a", host_of_a), ("b", "host"))
        ]
    )
    if host_of_a == "host":
        host.run("a", {"app.route": "a.example"})
    host.run("b", {"app.route": route}, created="2001")
    assert host.services()["b"] == service


@pytest.mark.parametrize(
    ("labels", "is_problem", "text"),
    [
        ({"rout": "a.example"}, True, "did you mean kvstore.route?"),
        ({"routes": "a.example"}, True, "did you mean kvstore.route?"),
        ({"host": "a.example", "port": "80"}, True, "kvstore.host has no effect"),
        ({"zone": "eu"}, True, "declare no service"),
        ({"route": "", "port": "8000"}, False, "kvstore.route is empty"),
        ({"web.route": ""}, False, "kvstore.web.route is empty"),
        ({"service": "", "route": "a.example"}, False, "kvstore.service is empty"),
    ],
)
def test_labels_without_a_service_are_reported(labels, is_problem, text, caplog):
    host = Host()
    host.run("a", labels)
    entry = host.report()["a"]
    assert (host.services(), bool(entry.problem)) == ({}, is_problem)
    assert text in str(entry) and text in caplog.text
    host.send("die", "a", exitCode="1")
    assert host.report() == {}


@pytest.mark.parametrize(("state", "text"), [("Paused", "is paused"), ("Restarting", "status 3")])
def test_an_outage_without_an_event_is_reported(state, text):
    host = Host()
    host.run("a", {"route": "a.example"}, state={state: True, "ExitCode": 3})
    assert text in host.report()["a"].problem


@pytest.mark.parametrize("route", ["a.example", "b.example"])
@pytest.mark.parametrize("holder", [{"mode": "host"}, {"ports": published("0.0.0.0", port="80")}])
def test_a_port_belongs_to_the_longest_running_container(holder, route):
    host = Host()
    host.run("b", {"route": "b.example"}, **holder)
    host.run("a", {"route": route}, mode="host", created="2001")
    assert list(host.services()) == ["b"]
    assert "container b already uses port 80" in host.report()["a"].problem
    host.send("die", "a", exitCode="1")
    assert "container b already uses port 80" in host.report()["a"].problem


def test_a_stopping_container_keeps_its_port_until_it_exits():
    host = Host()
    for name in "ab":
        host.run(name, {"route": f"{name}.example"}, mode="host")
    host.send("kill", "a", signal="15")
    assert host.services() == {}
    host.send("die", "a")
    assert list(host.services()) == ["b"]


@pytest.mark.parametrize("mode", ["host", "front"])
def test_a_port_can_be_shared_on_purpose(mode):
    host = Host()
    host.run("a", {"one.port": "80", "two.port": "80"}, mode=mode)
    host.run("b", {"service": "joined"}, joins="a")
    host.run("c", {"service": "named", "id": "c"}, mode=mode)
    assert len(host.plans()) == 4
    assert list(host.report()) == (["c"] if mode == "host" else [])
