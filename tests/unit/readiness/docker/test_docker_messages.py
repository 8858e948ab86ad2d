"""Tests that the status and the log name the container and the site that an error concerns."""

import pytest

from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.readiness.docker.record import Listed
from tests.support.fixtures.docker import document, event, labelled
from tests.support.fixtures.docker_host import DockerHost

ROUTES = RouteTable([Claim("web", parse_route("shop.example"), 1)])


def start_shop(host, **labels):
    host.engine.start(document("shop", id="a" * 64, **labelled(route="shop.example", **labels)))


def assert_reported(host, caplog, reason, name="shop"):
    [site] = host.status(ROUTES, [])["sites"]
    assert any(text.startswith(f"{name}: {reason}") for text in site["problems"]), site
    assert caplog.messages[-1].startswith(f"container {name} is not announced: {reason}")
    assert caplog.messages[-1].endswith(" (site shop.example)")


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_description_that_cannot_be_parsed(caplog, is_restarted):
    host = DockerHost()
    start_shop(host)
    host.engine.containers["shop"]["State"]["StartedAt"] = "yesterday"
    if is_restarted:  # No event names the container.
        host.restart_announcer()
    host.settle()
    assert_reported(host, caplog, "cannot parse the engine's description")


@pytest.mark.parametrize("description", [{}, [], {"Name": 1, "Config": {"Labels": ["x"]}}])
def test_a_description_without_a_name_and_labels(caplog, description):
    host = DockerHost()
    start_shop(host)
    host.settle()
    host.containers.apply_description("a" * 64, description, host.containers.version("a" * 64))
    assert_reported(host, caplog, "cannot parse the engine's description")


def test_a_container_that_is_only_listed_and_then_renamed(caplog):
    host = DockerHost()
    host.containers.apply_list({"a" * 64: False}, 0)
    entry = {"Names": ["/other/alias", "/shop"], "Labels": {"kvstore.route": "shop.example"}}
    host.containers.apply("a" * 64, Listed(False, entry))
    error = "the engine cannot inspect it"
    host.containers.doubt(host.containers.records["a" * 64], lambda _: True, error)
    assert_reported(host, caplog, error)
    rename = event("rename")
    rename["Actor"]["Attributes"]["name"] = "old-shop"
    host.containers.apply_event(rename)
    assert_reported(host, caplog, error, name="old-shop")


@pytest.mark.parametrize(("label", "value"), [("port", "http"), ("service", "no name"), ("network", "back")])
def test_an_invalid_label(caplog, label, value):
    host = DockerHost()
    start_shop(host, **{label: value})
    host.settle()
    assert_reported(host, caplog, f"kvstore.{label}")
