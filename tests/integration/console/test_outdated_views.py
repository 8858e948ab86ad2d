"""Panels, dialogs and sessions follow what happens in the store while they are open."""

import pytest

from kvstore.pb.etcdserverpb_pb2 import LeaseRevokeRequest, LeaseTimeToLiveRequest
from tests.integration.console.steps import announce, enable_auth, kvctl, log_in, put_with_lease, visit
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

ASKS_BEFORE_UNLOAD = "return !dispatchEvent(new Event('beforeunload', {cancelable: true}))"


@pytest.mark.parametrize("tokens", ["simple", "jwt"])
def test_a_change_of_the_password_ends_the_session(tab, tmp_path, tokens):
    (tmp_path / "secret").write_text("s" * 32)
    options = f",sign-method=HS256,priv-key={tmp_path}/secret" if tokens == "jwt" else ""
    with running_cluster(flags=["--bcrypt-cost=4", f"--auth-token={tokens}{options}"]) as cluster:
        member = cluster.members[0]
        member.calls.put(b"/k", b"old value")
        enable_auth(member, "read --prefix /")
        visit(tab, member, "keys", "/k")
        log_in(tab, "ann", "a")
        tab.see("old value")
        kvctl(member, "--user=root:r user passwd ann --interactive=false", stdin=b"b\n")
        kvctl(member, "--user=root:r put /k secret")
        tab.see("You are not logged in")
        assert "secret" not in tab.text()
        log_in(tab, "ann", "b")
        tab.see("secret")


def test_the_panel_of_an_instance_says_that_it_is_gone(tab, member):
    instance = announce(member, "web", "10.0.0.1:1")
    visit(tab, member, "services/web")
    tab.click("10.0.0.1:1", ".services-instances")
    tab.see("Drain…")
    member.calls.delete(instance.key)
    tab.see("This instance is gone")
    panel = tab.run("return document.querySelector('.sheet').innerText")
    assert "Drain" not in panel and "ready" not in panel
    announce(member, "web", "10.0.0.1:1")
    tab.see("Drain…")


def test_a_gone_instance_is_listed_after_a_reload_for_ten_minutes(tab, member):
    def has_authors():
        member.calls.put(b"probe", b"")
        return "Put" in kvctl(member, "history probe")

    wait_for(has_authors, "the audit log records times")
    stopped = announce(member, "web", "10.0.0.1:1", tags=("v1",))
    announce(member, "web", "10.0.0.1:2")
    member.calls.delete(stopped.key)
    visit(tab, member, "services/web")
    rows = "[...document.querySelectorAll('[data-name=instances] .table-row')].map(each => each.innerText)"
    tab.until(f"{rows}.some(row => ['gone', '10.0.0.1:1', 'v1'].every(word => row.includes(word)))")
    tab.see("1 of 1 instances ready")

    tab.click("Keys", "#nav")
    tab.see("Changes")
    tab.run("const now = Date.now; Date.now = () => now() + 11 * 60_000")
    member.calls.delete(announce(member, "web", "10.0.0.1:3").key)
    removed = tab.run(
        "return Promise.all([import('./console/removed-instances.js'), import('./console/store.js')])"
        ".then(([{recentlyRemoved}, {Store}]) => recentlyRemoved(new Store(), 0))"
    )
    assert removed == []


def test_a_key_whose_lease_ends_during_an_edit_does_not_become_permanent(tab, member):
    lease_id = put_with_lease(member, b"/k", b"old")
    visit(tab, member, "keys", "/k")
    tab.see("of 10 min")
    tab.click("Edit")
    tab.fill("value", "mine")
    member.calls("Lease/LeaseRevoke", LeaseRevokeRequest(ID=lease_id))
    tab.click("Save", "dialog")
    tab.see("The key was deleted because its lease has expired")
    assert "Another client" not in tab.text() and "Time to live in seconds" in tab.text()
    tab.click("Save", "dialog")
    tab.see("Saved")
    (kv,) = member.calls.range(b"/k").kvs
    assert member.calls("Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(ID=kv.lease)).grantedTTL == 600


def test_leaving_a_page_closes_its_dialog_and_asks_before_input_is_lost(tab, member):
    visit(tab, member, "services")
    tab.click("Keys", "#nav")
    tab.click("New key")
    assert not tab.run(ASKS_BEFORE_UNLOAD)
    tab.run("history.back()")
    tab.until("!document.querySelector('dialog') && document.title.startsWith('Services')")

    tab.click("Keys", "#nav")
    tab.click("New key")
    tab.fill("value", "unsaved")
    assert tab.run(ASKS_BEFORE_UNLOAD)
    tab.run("history.back()")
    tab.click("Cancel", "dialog[aria-label='Discard your changes?']")
    tab.until("document.querySelectorAll('dialog').length === 1")
    assert tab.run("return [location.hash, document.querySelector('textarea').value]") == [
        "#/keys",
        "unsaved",
    ]
    tab.run("history.back()")
    tab.click("Discard")
    tab.until("!document.querySelector('dialog') && document.title.startsWith('Services')")
