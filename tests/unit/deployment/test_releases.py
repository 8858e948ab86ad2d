"""The decisions of `kvctl deploy`."""

from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance
from kvstore.catalog.instance import State as Health
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.deployment.decision import is_confirmed
from kvstore.services.deployment.releases import checks, plan
from kvstore.services.deployment.releases.containers import PROJECT_LABEL, SERVICE_LABEL, Container
from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.history import History, new_tag
from kvstore.services.deployment.releases.plan import Action, Request
from kvstore.services.deployment.releases.progress import Replicas, worker_obstacles
from kvstore.services.deployment.releases.project import Placement, Release, Role, retired_workers
from kvstore.services.deployment.releases.state import State, Traffic

A, B, C = (f"shop--20270101-00000{number}" for number in (1, 2, 3))
SITE = "shop.example"
WEB = {"image": "shop:v2", "labels": {"kvstore.route": SITE}}


def release(**services):
    return Release({"name": "shop", "services": services}, tuple(services))


def replica(tag, project="shop", **fields):
    labels = {PROJECT_LABEL: project, SERVICE_LABEL: "web", "kvstore.route": SITE, "kvstore.tags": tag}
    return Container("h", f"id-{tag}", f"web-{tag}", labels, f"image-{tag}", **fields)


def instance(tag, **fields):
    return Instance(
        SITE, f"h:{tag}", "10.0.0.1:1", tags=(tag,), routes=(SITE,), container_id=f"id-{tag}", **fields
    )


def state(*tags, split=None, releases=(), pending=""):
    traffic = Traffic([*map(instance, tags)], splits={SITE: TrafficSplit(*split)} if split else {})
    return State("shop", History(releases, pending), traffic, [*map(replica, tags)])


def test_roles():
    completed = {"condition": "service_completed_successfully"}
    found = release(
        web=WEB | {"depends_on": {"a-seed": completed}},
        **{"a-seed": {"depends_on": {"migrate": completed}}},
        migrate={"depends_on": {"db": {"condition": "service_healthy"}}},
        db={},
        worker={"depends_on": {"web": {"condition": "service_started"}}},
    )
    assert [found.everywhere(role) for role in Role] == [["web"], ["migrate", "a-seed"], ["db"], ["worker"]]
    assert retired_workers([found], release(web=WEB)) == {"worker"}


def test_every_service_of_a_container_gets_the_tag():
    labels = {"kvstore.route": SITE, "kvstore.admin.port": "1", "kvstore.admin.tags": "blue"}
    tagged = release(web={"labels": labels}).tagged(A).labels("web")
    assert (tagged["kvstore.tags"], tagged["kvstore.admin.tags"]) == (A, f"blue,{A}")


@pytest.mark.parametrize("hosts", ["root@a", [], ["-oProxyCommand=id"], ["a b"], ["a;id"], [["a"]]])
def test_invalid_hosts(hosts):
    with pytest.raises(DeployFailed, match="invalid x-hosts"):
        Placement.from_model({"name": "shop", "x-hosts": hosts})


def test_a_host_is_found_by_its_address():
    placement = Placement.from_model({"name": "shop", "x-hosts": ["root@10.0.0.1:2222", "me@[fd00::1]"]})
    assert placement.find("10.0.0.1") == "root@10.0.0.1:2222"
    with pytest.raises(DeployFailed, match="expected one of"):
        placement.find("10.0.0.2")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"container_name": "web"}, "container_name"),
        ({"network_mode": "host"}, "network_mode"),
        ({"ports": [{"published": "8000"}]}, "need 2 ports"),
        ({"ports": [{"published": "8000-8002"}], "scale": 2}, "need 4 ports"),
        ({"image": None}, "builds none"),
        ({"image": "shop:"}, "has no tag"),
        ({"labels": {}}, "no service has the label"),
        ({"labels": WEB["labels"] | {"kvstore.alow": "10.0.0.0/8"}}, "did you mean kvstore.allow"),
        ({"labels": WEB["labels"] | {"kvstore.port": "http"}}, "is not a number"),
        ({"volumes": [{"type": "volume", "source": "files"}]}, "its own x-hosts"),
    ],
)
def test_a_file_is_refused(change, error):
    placement = Placement("shop", ("a", "b"))
    assert checks.check_file(release(web=WEB | {"ports": [{"published": "8000-8001"}, {}]}), placement, ["a"])
    with pytest.raises(DeployFailed, match=error):
        checks.check_file(release(web=WEB | change), placement, ["a"])


LIVE = state(A, split=(A, 100), releases=(A,))
SAME, OTHER = Instance(SITE, "", "", routes=(SITE,)), Instance("other", "", "", routes=("other.example",))


@pytest.mark.parametrize(
    ("present", "declared", "error"),
    [
        (LIVE, OTHER, "change its `name`"),
        (replace(LIVE, containers=[]), OTHER, "change its `name`"),  # Production is on other hosts.
        (replace(LIVE, traffic=Traffic()), OTHER, "change its `name`"),  # Its replicas have crashed.
        (State("staging", traffic=LIVE.traffic), SAME, "belongs to the project shop"),
        (State("staging", containers=[replica("")]), SAME, "belongs to the project shop"),
        (LIVE, replace(SAME, service="www"), f"kvstore.service={SITE}"),
        (LIVE, replace(SAME, tags=(A,)), "remove it from kvstore.tags"),
    ],
)
def test_a_site_is_protected(present, declared, error):
    with pytest.raises(DeployFailed, match=error):
        checks.check_site(present, [declared], ())


def test_what_a_site_permits():
    checks.check_site(LIVE, [SAME], ())
    checks.check_site(LIVE, [OTHER], [SITE])
    checks.check_site(replace(LIVE, project="staging", history=History()), [OTHER], ())


def test_a_new_project_takes_over_a_route_only_on_its_hosts():
    present = State("staging", traffic=Traffic([instance("v1", host="h1")]))
    checks.check_other_hosts(present, [SAME], ["h1"])
    with pytest.raises(DeployFailed, match="not a host of this project"):
        checks.check_other_hosts(present, [SAME], ["h2"])


@pytest.mark.parametrize(
    ("split", "releases", "pending", "live", "target"),
    [
        ((B, 100), (A, B), "", B, A),
        (("maintenance", 100), (A, B), "", B, A),
        ((C, 10), (A, B), C, B, B),  # a canary
        ((B, 100), (A, B), C, B, B),  # killed before the switch
        ((C, 100), (A, B), C, C, B),  # killed after the switch
        ((C, 100), (A, B, C), B, C, B),  # a rollback that was killed before its switch
        ((B, 100), (A, B, C), B, B, B),  # and one that was killed after it
    ],
)
def test_the_target_of_a_rollback(split, releases, pending, live, target):
    present = state(A, split=split, releases=releases, pending=pending)
    assert (present.live, plan.choose_tag(Request(Action.ROLL_BACK), present, 0)) == (live, target)


def test_the_history_does_not_depend_on_clocks():
    assert new_tag("shop", 1_798_761_601, {A, B}) == C
    assert History((C, A)).ending_with(B).releases == (C, A, B)
    assert History(tuple("abcde")).ending_with("f").releases == tuple("bcdef")


def test_a_withdrawal_keeps_a_maintenance_page():
    present = state(A, B, "maintenance", split=("maintenance", 100), releases=(A,), pending=B)
    (switch,) = plan.withdrawals(present, B)
    assert "--tag=maintenance" in switch.words


def test_the_splits_of_services_that_a_release_lacks():
    splits = {SITE: TrafficSplit(B, 100), "api": TrafficSplit(A, 100), "new": TrafficSplit(B, 0)}
    present = State(
        "shop", History((A,), B), Traffic([instance(B)], splits=splits | {"x": TrafficSplit("v1", 100)})
    )
    assert present.live == B and plan.stale_splits(present, B) == ["api", "new"]


def test_a_version_at_zero_that_serves_alone_does_not_block_the_next_one():
    assert plan.served_by_standbys(state(B, split=(B, 0)), [SITE]) == [SITE]
    assert plan.served_by_standbys(state(A, B, split=(B, 0)), [SITE]) == []


def test_only_idle_replicas_of_the_project_are_removed():
    present = state(A, B, split=(B, 100), releases=(A,))
    present = replace(present, containers=[*present.containers, replica("x", project="staging")])
    (old,) = plan.obsolete_replicas(present, B, {})
    assert not plan.is_idle(present, old, ()) and not plan.is_idle(present, old, (), was_standby=True)
    assert plan.is_idle(present, old, {instance(A).key})
    failed = replace(present, traffic=Traffic([instance(A, state=Health.FAILED)]))
    assert not plan.is_idle(failed, old, ()) and plan.is_idle(failed, old, (), was_standby=True)


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ("v2 is live; no other version is announced", True),
        ("v2 is live; the previous version has no requests, and can be removed; confirmed by a", True),
        ("web-1 has no requests for this service; confirmed by a", True),
        ("web-1 is not announced, and can be removed", True),
        (
            "the previous version is drained, but may still have requests: the proxy a has requests in progress",
            False,
        ),
    ],
)
def test_the_outcomes_of_a_switch(outcome, expected):
    assert is_confirmed(outcome) == expected


def test_a_new_project_is_not_reported_as_down():
    assert state().serving() == "shop has no replicas yet."
    assert state(releases=(A,)).serving() == "No replica of shop is ready."
    assert state(A, releases=(A,)).serving() == f"{A} (image-{A}) serves the visitors."


def test_a_replica_must_stay_ready():
    replicas, containers = Replicas(), [replica(A)]
    for now, since_ms, is_ready in ((0, 1, False), (2, 2, False), (4, 2, True)):
        assert (
            not replicas.obstacles(containers, Traffic([instance(A, since_ms=since_ms)]), now)
        ) == is_ready
    assert [replicas.obstacles([replica(A, restart_count=n)], Traffic(), 5)[0].is_final for n in (2, 3)] == [
        False,
        True,
    ]


def test_a_worker_must_stay_up():
    worker = Container("h", "1", "worker", restart_count=7)

    def outcome(elapsed_s, **changes):
        return [one.is_final for one in worker_obstacles([worker], [replace(worker, **changes)], elapsed_s)]

    assert (outcome(4), outcome(5), outcome(9, health="starting")) == ([False], [], [False])
    assert (
        outcome(1, restart_count=8)
        == outcome(1, status="restarting")
        == outcome(1, health="unhealthy")
        == [True]
    )
