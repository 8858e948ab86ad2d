"""The labels that set a container's routes, and containers that provide several services."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.catalog.routes import NAME, parse_route
from kvstore.services.readiness.docker.labels import ineffective_labels, service_of_route
from tests.support.fixtures.docker import containers_with, document, event

TWO_SERVICES = {"route": "shop.example", "port": "80", "admin.v1.port": "81", "zone": "z1", "check": "/up"}


def container(labels):
    description = document()
    description["Config"]["Labels"] = {f"kvstore.{name}": value for name, value in labels.items()}
    return description


def services(containers):
    return {entry.instance.service: entry for entry in containers.desired()[0].values()}


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        (
            {"route": "Shop.example/api/, *.shop.example"},
            {"shop.example:api": ("shop.example/api", "*.shop.example")},
        ),
        ({"route": "shop.example", "service": "web"}, {"web": ("shop.example",)}),
        ({"a.route": "a.example", "b.port": "81"}, {"a": ("a.example",), "b": ()}),
        ({"route": "shop.example", "a.port": "81", "service": ""}, {}),
        ({"route": "", "a.port": "", "b.zone": "z"}, {}),
    ],
)
def test_services_and_their_routes(labels, expected):
    containers = containers_with(container(labels))
    assert {name: entry.instance.routes for name, entry in services(containers).items()} == expected
    assert containers.desired()[1] == {}


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(
                ["a", "*.a", "wildcard.a", "_a", "_", "a.b", "a-b", "a." * 90 + "a", "a." * 90 + "b"]
            ),
            st.sampled_from(["", "/b", "/B", "/~b", "/b/c", "/b.c", "/b-c"]),
        ).map("".join),
        unique=True,
        min_size=20,
    )
)
def test_different_routes_get_different_valid_names(routes):
    names = {service_of_route(str(parse_route(route))) for route in routes}
    assert len(names) == len(routes)
    assert all(map(NAME.fullmatch, names))


def test_named_service_inherits_only_the_labels_of_the_whole_container():
    admin = services(containers_with(container(TWO_SERVICES)))["admin.v1"]
    assert (admin.instance.address, admin.instance.zone) == ("172.18.0.2:81", "z1")
    assert (admin.instance.routes, admin.check) == ((), "")


def test_invalid_service_does_not_affect_the_others():
    containers = containers_with(container({**TWO_SERVICES, "admin.v1.route": "a b"}))
    assert list(services(containers)) == ["shop.example"]
    assert (
        "kvstore.admin.v1.route: 'a b' is not a route"
        in containers.desired()[1]["a (labels kvstore.admin.v1.*)"]
    )


def test_events_apply_to_every_service():
    description = container(TWO_SERVICES)
    containers = containers_with(description)
    start, kill = event("start"), event("kill", signal="15")
    start["Actor"]["Attributes"] = description["Config"]["Labels"]
    kill["Actor"]["Attributes"] = {**description["Config"]["Labels"], "signal": "15"}
    assert containers.apply_event(start) == [description["Id"]]
    assert len(services(containers)) == 2
    containers.apply_event(kill)
    containers.apply_description(description["Id"], description, containers.version(description["Id"]))
    assert services(containers) == {}


def test_services_inherited_from_an_image_with_another_command_are_checked():
    description, containers = container({"route": "shop.example", "admin.port": "81"}), containers_with()
    image = {"Config": {"Cmd": ["serve"], "Labels": {"kvstore.route": "shop.example"}}}
    containers.apply_description(description["Id"], description, 0, image=image)
    assert {name: entry.check for name, entry in services(containers).items()} == {
        "shop.example": "tcp",
        "admin": "",
    }


def test_labels_without_effect_are_reported():
    assert ineffective_labels(
        container({**TWO_SERVICES, "b.prot": "1", "c.check": "/"})["Config"]["Labels"]
    ) == [
        ("label kvstore.b.prot has no effect; did you mean kvstore.b.port?", True),
        ("label kvstore.c.check has no effect without kvstore.c.port or kvstore.c.route", False),
    ]
