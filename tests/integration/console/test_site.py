"""The documentation site and its cluster simulator in Chromium. Run `make site` first."""

from pathlib import Path

import pytest

from tests.integration.console.browser import chromium, serving

pytestmark = pytest.mark.deep

SITE = Path(__file__).parents[3] / "build/site"
LOAD_S = 100.0
"""The time limit for loading the simulator, in seconds. Compiling its Python code is slow on a busy host."""


@pytest.fixture(scope="module")
def page():
    """Opens the site. The browser cannot reach other hosts, and logs an error for any resource that fails to load."""
    with serving(SITE) as site, chromium() as browser:
        browser.open(site)
        yield browser
        assert browser.complaints() == []


def assert_no_external_requests(page):
    hosts = page.run("return performance.getEntriesByType('resource').map(each => new URL(each.name).host)")
    assert set(hosts) == {page.run("return location.host")}


@pytest.mark.parametrize(
    ("term", "name"),
    [
        ("canary", "deploy"),
        ("rollback", "deploy"),
        ("point-in-time", "archive"),
        ("audit", "history"),
        ("RBAC", "auth"),
        ("mTLS", "tls"),
        ("service discovery", "announce"),
        ("leader election", "python"),
        ("high availability", "production"),
    ],
)
def test_a_search_finds_the_right_page_first(page, term, name):
    page.open(page.run("return location.origin"))
    page.until("document.querySelector('.md-search__button')")
    page.run("document.querySelector('.md-search__button').click()")
    page.until("document.activeElement.shadowRoot?.activeElement?.matches('input')")
    for key in term:
        page.press(key)
    # A result's link has the query in its parameter h, which shows that the results are for the whole term.
    first = page.until(
        "(link => link && new URL(link.href).searchParams.get('h') === arguments[0] && link.pathname)"
        "(document.activeElement.shadowRoot.querySelector('dialog a[href]'))",
        term,
    )
    assert first.rstrip("/").rpartition("/")[2] == name
    assert_no_external_requests(page)


@pytest.fixture
def simulator(page):
    page.open(page.run("return location.origin + '/simulator/#seed=1'"))
    page.until("document.querySelector('.member-mark')", timeout_s=LOAD_S)
    page.click("Fast")
    yield page
    assert_no_external_requests(page)


def test_an_isolated_leader_is_replaced(simulator):
    leaders = "[...document.querySelectorAll('[data-role=leader]')].map(each => each.ariaLabel)"
    [first] = simulator.until(f"{leaders}.length && {leaders}")
    simulator.click("Isolate the leader")
    simulator.until(f"{leaders}.some(each => each !== arguments[0])", first)
    simulator.click("Write")
    simulator.click("Clear all faults")
    simulator.see("all faults are cleared")
    simulator.until(f"{leaders}.length === 1 && {leaders}[0] !== arguments[0]", first)


def test_a_seeded_bug_is_caught(simulator):
    simulator.run("document.querySelector('[name=bug]').value = 'vote_without_log_check'")
    simulator.click("Find the bug")
    simulator.see("leads without committed", timeout_s=60)
    simulator.see("Violated invariant: a new leader holds every entry that was committed in an earlier term")


def test_a_link_replays_the_run(simulator):
    simulator.click("Run")
    simulator.click("Crash")
    simulator.see("crashes")
    simulator.click("Copy link")
    simulator.until("location.hash.includes('crash')")
    assert "seed=1&faults=" in simulator.run("return location.hash")
