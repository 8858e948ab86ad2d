"""The Services page shows who receives each route's requests, and changes a traffic split as kvctl does."""

import pytest

from kvstore.catalog.access import Access, password_entry
from kvstore.catalog.instance import ROOT
from kvstore.catalog.route_rules import RouteRules, encode_rules
from kvstore.catalog.routes import parse_route, rules_key
from kvstore.catalog.shares import TrafficSplit, decode_share, encode_share, share_key
from kvstore.pb.readiness_pb2 import Hint, HintsRequest, RoutersRequest
from tests.integration.console.steps import announce, enable_auth, kvctl, kvctl_console, log_in, visit
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

OFFICE, TEAM = Access(allow=("10.0.0.0/8",)), Access(passwords=(password_entry(b"team:secret"),))
CARDS = """Object.fromEntries([...document.querySelectorAll('.route-group')].map(group => [group.ariaLabel,
  [...group.querySelectorAll('.release-head')]
    .map(each => each.innerText.replace(/\\s+/g, ' ').replace(' of requests', ''))]))"""
ROWS = "[...document.querySelectorAll('[data-name=instances] .table-row')].map(each => each.innerText)"


def version(member, tag, port, route="shop.example", service="web", **fields):
    return announce(
        member, service, f"10.0.0.1:{port}", tags=(tag,) if tag else (), routes=(route,), **fields
    )


def shift(member, tag, percent):
    member.calls.put(share_key("web"), encode_share(TrafficSplit(tag, percent), 0))


def stored_split(member):
    return next((decode_share(kv.value) for kv in member.calls.range(share_key("web")).kvs), None)


def see_cards(tab, expected):
    """Waits until each group of routes has these cards, such as "v1 90%"."""
    wait_for(lambda: tab.run(f"return {CARDS}") == expected, lambda: str(tab.run(f"return {CARDS}")), 20)


def see_mark(tab, text):
    tab.until(
        "(document.querySelector('.route-group .private')?.innerText ?? 'public') === arguments[0]", text
    )


def apply_split(tab, percent):
    tab.fill("percent", percent)
    tab.click("Apply", "dialog")


def test_private_instances_and_routes_are_marked_with_the_kind_of_rule(tab, member):
    version(member, "", 1, "office.example", "office", access=OFFICE)
    version(member, "", 2, "team.example", "team", access=TEAM)
    version(member, "v1", 3)
    visit(tab, member, "services")
    tab.until(f"{ROWS}.length === 3")
    office, team, web = sorted(tab.run(f"return {ROWS}"), key=lambda row: row.partition("10.0.0.1:")[2])
    assert "address list" in office and "password" in team and "address list" not in web
    assert tab.run("return document.querySelectorAll('.table-row .private').length") == 2
    tab.click("team", ".services-list")
    see_mark(tab, "private (password)")
    tab.click("web", ".services-list")
    tab.see("shop.example")
    see_mark(tab, "public")

    shift(member, "v2", 0)
    standby = version(member, "v2", 4, access=OFFICE)
    see_cards(tab, {"shop.example": ["v1 100%", "v2 0%"]})
    see_mark(tab, "private (address list)")
    member.calls.delete(standby.key)
    see_mark(tab, "public")
    member.calls.put(
        rules_key("web", parse_route("shop.example")), encode_rules(RouteRules((), TEAM.passwords))
    )
    see_mark(tab, "private (stored password)")
    assert ".rules" not in tab.text()


def test_a_standby_that_gets_all_requests_is_shown_with_a_warning(tab, member):
    first, _ = version(member, "v1", 1), version(member, "v2", 2)
    shift(member, "v2", 0)
    visit(tab, member, "services/web")
    see_cards(tab, {"shop.example": ["v1 100%", "v2 0%"]})
    assert "Warning" not in tab.text()
    member.calls.delete(first.key)
    see_cards(tab, {"shop.example": ["v2 100%"]})
    tab.see("Warning: v2 still receives all requests")

    for port in range(10, 17):  # With this many groups, the cards show only the sides of the split.
        version(member, f"host-{port}", port)
    see_cards(tab, {"shop.example": ["not v2 100%", "v2 0%"]})


def test_the_dialog_refuses_what_kvctl_refuses(tab, member):
    version(member, "v2", 2)
    visit(tab, member, "services/web")
    tab.click("Split traffic…")
    apply_split(tab, "0")
    tab.see("v2 would still receive all requests, because no other instance is ready")
    assert stored_split(member) is None
    version(member, "v1", 1)
    apply_split(tab, "0")
    tab.see("Traffic split 0% for v2")
    assert stored_split(member) == TrafficSplit("v2", 0)


@pytest.mark.deep
def test_a_partial_split_is_refused_if_a_router_of_any_member_ignores_weights(tab):
    with running_cluster(size=2) as cluster:
        member, other = cluster.members
        version(member, "v1", 1)
        version(member, "v2", 2)
        request = HintsRequest(key=ROOT.encode(), range_end=b"/kvstore/services0", ignores_weights=True)
        router = other.calls.stream("/kvstore.v1.Readiness/Hints", request, response=Hint)
        query = RoutersRequest(key=share_key("web"))
        wait_for(lambda: other.calls("/kvstore.v1.Readiness/Routers", query).routers, "the router")
        visit(tab, member, "cluster")
        tab.see("2 of 2")
        visit(tab, member, "services/web")
        tab.click("Split traffic…")
        apply_split(tab, "10")
        tab.see("does not use `weight`")
        apply_split(tab, "100")
        tab.see("Traffic split 100% for v2")
        router.close()


def test_each_route_has_its_own_shares(tab, member):
    version(member, "", 1)
    version(member, "beta", 2, "beta.example")
    shift(member, "beta", 10)
    visit(tab, member, "services/web")
    see_cards(tab, {"beta.example": ["beta 100%", "no tag 0%"], "shop.example": ["no tag 100%", "beta 0%"]})
    tab.see("beta receives 100% instead of 10% of this route's requests")
    announce(member, "web", "10.0.0.1:1", routes=("shop.example", "beta.example"))
    announce(member, "web", "10.0.0.1:2", routes=("shop.example", "beta.example"), tags=("beta",))
    see_cards(tab, {"beta.example, shop.example": ["no tag 90%", "beta 10%"]})


def test_a_dialog_shows_a_split_that_has_changed_and_can_be_retried(tab, member):
    version(member, "v1", 1)
    version(member, "v2", 2)
    visit(tab, member, "services/web")
    tab.click("Split traffic…")
    kvctl(member, "services shift web --tag v2 --share 50%")
    apply_split(tab, "20")
    tab.see("Another client has changed the split, which is now 50% for v2.")
    assert stored_split(member) == TrafficSplit("v2", 50)
    apply_split(tab, "20")
    tab.see("Traffic split 20% for v2")

    tab.click("End split…")
    shift(member, "v2", 0)
    tab.click("End split", "dialog")
    tab.see("which is now 0% for v2.")
    tab.see("Instances with the tag v2 are excluded from traffic.")
    tab.click("End split", "dialog")
    tab.see("Split traffic…")
    assert stored_split(member) is None


def test_the_remaining_version_keeps_its_name_and_finds_its_instances(tab, member):
    version(member, "v1", 1)
    second = version(member, "v2", 2)
    shift(member, "v2", 10)
    visit(tab, member, "services/web")
    see_cards(tab, {"shop.example": ["v1 90%", "v2 10%"]})
    member.calls.delete(second.key)
    see_cards(tab, {"shop.example": ["v1 100%", "v2 0%"]})
    version(member, "", 3)
    version(member, "v10", 4)
    tab.see("no tag")
    for name, address in (("v1", "10.0.0.1:1"), ("no tag", "10.0.0.1:3")):
        tab.run("document.querySelector(arguments[0]).click()", f".release[title$='of {name}']")
        tab.until(f"{ROWS}.length === 1 && {ROWS}[0].includes(arguments[0])", address)


def test_a_malformed_split_is_reported_and_can_be_ended(tab, member):
    version(member, "v1", 1)
    version(member, "v2", 2)
    member.calls.put(share_key("web"), b"{}")
    visit(tab, member, "services/web")
    tab.see("Traffic split invalid, and ignored by routers")
    see_cards(tab, {"shop.example": ["v1 50%", "v2 50%"]})
    tab.click("End split…")
    tab.click("End split", "dialog")
    tab.see("Split traffic…")


def test_a_user_sees_only_what_she_may_read_and_gets_no_action_that_would_fail(tab, member):
    version(member, "", 9, service="hidden")
    version(member, "v1", 1)
    version(member, "v2", 2)
    enable_auth(member, "read --prefix /kvstore/services/web/")
    visit(tab, member, "services/web")
    log_in(tab, "ann", "a")
    see_cards(tab, {"shop.example": ["v1 50%", "v2 50%"]})
    tab.see("You may not read all of /kvstore/routes/")
    assert "hidden" not in tab.text() and "Split traffic" not in tab.text()
    assert not tab.run("return document.querySelector('.table-row button')")


def test_kvctls_console_shows_shares(tab, member):
    version(member, "v1", 1)
    version(member, "v2", 2)
    with kvctl_console(member, {"ok": True, "problems": [], "sites": []}) as link:
        tab.open(link)
        tab.run("location.hash = '#/services/web'")
        tab.click("Split traffic…")
        apply_split(tab, "25")
        see_cards(tab, {"shop.example": ["v1 75%", "v2 25%"]})


def test_no_shares_are_shown_for_a_member_that_cannot_report_them(tab):
    """A member without the console responds to the query as one of 0.9.0 does."""
    with running_cluster(flags=["--console=false"]) as cluster:
        member = cluster.members[0]
        version(member, "v1", 1)
        version(member, "v2", 2)
        with kvctl_console(member, {"ok": True, "problems": [], "sites": []}) as link:
            tab.open(link)
            tab.run("location.hash = '#/services/web'")
            tab.see("traffic splits cannot be shown: this member's version or settings do not support them")
            tab.see("2 of 2 instances ready")
            see_cards(tab, {"All requests": ["v1", "v2"]})
