"""Invariant: no service of a container is served without the access rules that the labels intend for its port."""

import random

import pytest

from kvstore.catalog.access import Access, password_entry
from tests.support.fixtures.docker import containers_with, document, published

ENTRY = password_entry(b"team:5f0c")
ROUTER = "traefik.http.routers.app.middlewares"


def outcome(labels, **fields):
    """Returns the served instances by service, and the text of all problems."""
    desired, problems = containers_with(
        document(labels={"kvstore.route": "a.example", **labels}, **fields)
    ).desired()
    served = {entry.instance.service: entry.instance for entry in desired.values() if entry.instance.is_ready}
    return served, " ".join(problems.values())


@pytest.mark.parametrize(
    ("labels", "text"),
    [
        ({"kvstore.alow": "10.0.0.0/8"}, "did you mean kvstore.allow?"),
        ({"kvstore.site-password": "team:hunter2"}, "did you mean kvstore.password?"),
        ({"kvstore.basic-auth": "team:hunter2"}, "the access rules are kvstore.allow and kvstore.password"),
        ({"kvstore.admin.allow": "10.0.0.0/8"}, "kvstore.admin.allow has no effect"),
        *(
            ({name: "team:hunter2"}, f"label {name} has no effect")
            for name in "kvstore_allow kvstore-password KVSTORE.Allow kvsotre.allow kv-store.passwd kvctl.allow".split()
        ),
        ({"kvstore.allow": " , "}, "kvstore.allow: the list is empty"),
        ({"kvstore.password": ""}, "kvstore.password: the list is empty"),
        ({"kvstore.allow": "10.1.0.5/8"}, "kvstore.allow: '10.1.0.5/8' is not"),
        ({"kvstore.allow": "all,10.0.0.1"}, "kvstore.allow: 'all' is not"),
        ({"kvstore.allow": ",".join(f"10.0.0.{n}" for n in range(101))}, "more than 100"),
        ({"kvstore.password": "team:hunter2"}, "kvstore.password: expected USER:sha256-HASH"),
        ({"kvstore.admin.route": "a.example/admin", "kvstore.admin.allow": "10.0.0.1"}, "same access rules"),
        (
            {
                "kvstore.password": f"team:sha256-{0:064}",
                "kvstore.b.route": "b.example",
                "kvstore.b.no-password": "/b",
            },
            "kvstore.no-password differs from kvstore.b.no-password",
        ),
    ],
)
def test_a_mistake_serves_nothing_and_quotes_no_password(labels, text):
    served, problems = outcome(labels)
    assert not served and text in problems and "hunter2" not in problems


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("traefik.http.middlewares.a.basicauth.users", "team:hunter2"),
        ("traefik.http.middlewares.a.digestAuth.usersFile", "/users"),
        ("traefik.http.middlewares.a.forwardauth.address", "http://sso"),
        ("traefik.http.middlewares.a.ipAllowList.sourceRange", "10.0.0.0/8"),
        ("traefik.tcp.middlewares.a.ipwhitelist.sourcerange", "10.0.0.0/8"),
        (ROUTER, "compress, x@file"),
        ("traefik.http.middlewares.a.chain.middlewares", "x@docker"),
        (ROUTER, "authelia"),
        ("traefik.http.routers.app.rule", "Host(`a.example`) && ClientIP(`10.0.0.0/8`)"),
        ("caddy.import", "lan_only"),
        ("caddy_0.route.1_import", "lan_only"),
        ("caddy.basicauth", ""),
        ("caddy_1.route.0_basic_auth.team", "hunter2"),
        ("caddy.forward_auth_2", "sso:9091"),
        ("caddy.@outside.not.remote_ip", "10.0.0.0/8"),
        ("caddy.@outside.not", "client_ip 10.0.0.0/8"),
        ("caddy.@outside", "not remote_ip private_ranges"),
    ],
)
def test_a_foreign_access_label_needs_one_of_ours(name, value):
    served, problems = outcome({name: value})
    assert not served and name in problems and "kvstore.allow=all" in problems and "hunter2" not in problems
    for ours in ({"kvstore.allow": "all"}, {"kvstore.allow": "10.0.0.1"}, {"kvstore.password": ENTRY}):
        assert outcome({name: value, **ours})[0]


@pytest.mark.parametrize(
    "labels",
    [
        {ROUTER: "zip", "traefik.http.middlewares.zip.compress": "true"},
        {"keystore.password": "x", "password": "x", "org.example.allow": "x", "kvstore_allow": "", "": "x"},
        {"kvstore.metrics.port": "", "kvstore.metrics.check": "/metrics"},
        {"traefik.http.routers.app.rule": "Host(`clientip.example`)", "caddy.important": "x"},
        {ROUTER: "zip@docker", "traefik.http.middlewares.zip.compress": "true"},
        {"traefik.http.middlewares.basicauth.headers.framedeny": "true"},
        {"traefik.http.routers.forwardauth.rule": "Host(`a.example`)"},
        {"caddy.reverse_proxy.header_up": "X-Real-IP {client_ip}", "caddy.@api": "path /remote_ip"},
        {"caddy.servers.client_ip_headers": "X-Real-IP", "example.basicauth": "x"},
    ],
)
def test_other_foreign_labels_change_nothing(labels):
    assert outcome(labels)[0]["web"].access is None


def test_an_access_rule_among_the_variables_serves_nothing():
    for labels, is_served in [
        ({}, False),
        ({"kvstore.allow": "all"}, True),
        ({"kvstore.password": ENTRY}, True),
    ]:
        described = document(labels={"kvstore.route": "a.example", **labels})
        described["Config"]["Env"] = ["KVSTORE_PASSWORD=x", "kvstore.password=team:hunter2"]
        desired, problems = containers_with(described).desired()
        assert bool(desired) is is_served is not ("environment variable" in str(problems))
        assert "hunter2" not in str(problems)


def test_a_private_port_may_be_published_only_on_a_specific_address():
    rule = {"kvstore.allow": "10.0.0.1"}
    assert outcome(rule, ports=published("127.0.0.1"))[0]
    for ip in ("", "0.0.0.0", "::"):
        assert "published on all addresses" in outcome(rule, ports=published("127.0.0.1", ip))[1]


def test_named_services_inherit_the_rules_and_another_port_may_differ():
    labels = {"kvstore.allow": "10.0.0.2, 10.0.0.1", "kvstore.password": ENTRY, "kvstore.same.port": "80"}
    labels |= {
        "kvstore.same.allow": "10.0.0.1,10.0.0.2",
        "kvstore.api.port": "81",
        "kvstore.api.allow": "all",
    }
    both = Access(("10.0.0.1", "10.0.0.2"), (ENTRY,))
    rules = {name: instance.access for name, instance in outcome(labels)[0].items()}
    assert rules == {"web": both, "same": both, "api": Access((), (ENTRY,))}


def test_generated_labels_never_leave_a_port_open_that_one_of_its_services_restricts():
    rng, served_count = random.Random(1), 0
    for _ in range(600):
        labels, ports = {"kvstore.b.route": "a.example/b"}, {}
        for prefix in ("kvstore.", "kvstore.b."):
            for field, values in (
                ("port", ["80", " 080", "81", "http"]),
                ("allow", ["all", "10.0.0.1", "x", ""]),
            ):
                if rng.random() < 0.6:
                    labels[prefix + field] = rng.choice(values)
            ports[prefix] = labels.get(prefix + "port", "80").lstrip(" 0")
        for instance in outcome(labels)[0].values():
            served_count += 1
            for prefix, port in ports.items():
                if port in ("http", instance.address.rpartition(":")[2]):
                    rule = labels.get(prefix + "allow", labels.get("kvstore.allow", "all"))
                    assert instance.access == (None if rule == "all" else Access((rule,))), labels
    assert served_count > 100
