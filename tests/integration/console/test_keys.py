"""The console's Keys, Services, Cluster and Access pages in Chromium, with one member."""

from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance, State, encode
from tests.integration.console.browser import chromium
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

HTML_INJECTION = b"/odd/<img src=x onerror=document.title='run'>"
ENTER, DOWN, RIGHT = "\ue007", "\ue015", "\ue014"


@pytest.fixture(scope="module")
def cluster():
    with running_cluster() as running:
        yield running


@pytest.fixture(scope="module")
def window(cluster):
    with chromium() as browser:
        browser.size(1400, 900)
        yield browser


@pytest.fixture
def browser(window, cluster):
    """Opens the Keys page with no key selected. The test fails if the browser logs an unexpected error or warning."""
    window.open("about:blank")
    window.open(f"http://{cluster.endpoints[0]}/console#/keys")
    window.see("Changes")
    window.complaints()
    yield window
    # A 40x status is expected for a compacted revision or a forbidden key, which the page cannot know in advance.
    client_error = "status of 40"
    assert [message for message in window.complaints() if client_error not in message] == []


@pytest.fixture
def calls(cluster):
    return cluster.members[0].calls


def open_key(browser, key):
    browser.run("location.hash = `#/keys/key/${encodeURIComponent(arguments[0])}`", key)
    browser.until("document.querySelector('.key-name')?.textContent === arguments[0]", key)
    browser.until("Boolean(document.querySelector('.key-head .actions button'))")


TREE_NODE_BY_NAME = (
    "[...document.querySelectorAll('.tree-name')].find(each => each.textContent === arguments[0])"
)


def wait_for_tree_node(browser, name, *, click=False):
    """Waits until the key tree shows a node with this name, and optionally clicks it."""
    browser.until(f"Boolean({TREE_NODE_BY_NAME})", name)
    if click:
        browser.run(f"{TREE_NODE_BY_NAME}.click()", name)


# Delays the response to the next request for the given path until the page calls release().
DELAY_RESPONSE = """
const ask = window.fetch;
window.fetch = async (url, ...rest) => {
  const reply = await ask(url, ...rest);
  if (url.endsWith(arguments[0]) && !window.release) await new Promise((done) => { window.release = done; });
  return reply;
};
"""


def log_in(browser, name, password):
    browser.run("document.querySelector('[title=\"Log out\"]').click()")
    fill_in_login(browser, name, password)


def fill_in_login(browser, name, password):
    browser.fill("name", name)
    browser.fill("password", password)
    browser.click("Log in", "dialog")


@pytest.mark.deep
def test_key_tree_loads_only_visible_keys(browser, calls):
    calls.put_all((b"/many/%02d/%04d" % (at // 1000, at % 1000), b"x") for at in range(10_000))
    browser.run("location.reload()")
    wait_for_tree_node(browser, "/many/")
    browser.see("10,0")
    ranges = "performance.getEntriesByType('resource').filter(each => each.name.endsWith('/v3/kv/range'))"
    assert browser.run(f"return {ranges}.reduce((sum, each) => sum + each.transferSize, 0)") < 100_000
    wait_for_tree_node(browser, "/many/", click=True)
    wait_for_tree_node(browser, "09/", click=True)
    wait_for_tree_node(browser, "0000")
    scroll_to_end = "const tree = document.querySelector('.tree'); tree.scrollTop = tree.scrollHeight"
    wait_for(  # scrolling loads more keys
        lambda: browser.run(f"{scroll_to_end}; return Boolean({TREE_NODE_BY_NAME})", "0999"), "the last key"
    )
    assert browser.run("return document.querySelectorAll('.tree-row').length") < 100
    browser.fill("Search by prefix", "/many/07/012")
    browser.see("10 keys found")
    wait_for_tree_node(browser, "/many/07/0129")
    browser.fill("Search by prefix", "")
    wait_for_tree_node(browser, "09/")
    calls.delete(b"/many/", b"/many0")  # too many changes for the page to apply individually
    browser.until(f"!{TREE_NODE_BY_NAME}", "/many/")
    browser.see("Live")


@pytest.mark.deep
def test_key_tree_follows_other_clients(browser, calls):
    calls.put(b"/live/first", b"1")
    wait_for_tree_node(browser, "/live/", click=True)
    wait_for_tree_node(browser, "first")
    calls.put(b"/live/second/deep", b"2")
    wait_for_tree_node(browser, "second/")
    browser.see("/live/second/deep")  # appears in the list of changes
    calls.delete(b"/live/", b"/live0")
    browser.until("![...document.querySelectorAll('.tree-name')].some(each => each.textContent === '/live/')")


@pytest.mark.deep
def test_values_are_shown_as_text_json_or_bytes(browser, calls):
    calls.put(b"/forms/json", b'{"a":[1,12345678901234567890],"b":{}}')
    calls.put(b"/forms/bytes", b"\x00\xffkv")
    open_key(browser, "/forms/json")
    browser.see('    12345678901234567890\n  ],\n  "b": {}\n}')
    browser.click("Text")
    browser.see('{"a":[1,12345678901234567890],"b":{}}')
    open_key(browser, "/forms/bytes")
    browser.see("00 ff 6b 76")


def test_concurrent_edit_shows_both_values(browser, calls):
    calls.put(b"/edit/me", b"one")
    open_key(browser, "/edit/me")
    browser.click("Edit")
    calls.put(b"/edit/me", b"theirs")
    browser.fill("value", "mine")
    browser.click("Save")
    browser.see("Another client has changed this key")
    conflict_text = browser.run("return document.querySelector('.conflict').innerText")
    assert all(value in conflict_text for value in ("one", "theirs", "mine"))
    assert calls.range(b"/edit/me").kvs[0].value == b"theirs"
    browser.click("Save")
    browser.see("Saved")
    assert calls.range(b"/edit/me").kvs[0].value == b"mine"
    browser.click("Delete")
    browser.click("Delete", "dialog")
    browser.see("There is no such key.")
    assert not calls.range(b"/edit/me").kvs


@pytest.mark.deep
@pytest.mark.parametrize(
    "value",
    [b"\x00\\\xff", b"a\r\nb\\x41", b"\xef\xbb\xbf{}"],
    ids=["bytes", "line ends", "byte order mark"],
)
def test_binary_values_survive_an_edit(browser, calls, value):
    key = b"/edit/" + value.hex().encode()
    calls.put(key, value)
    open_key(browser, key.decode())
    browser.click("Edit")
    browser.run("const field = document.querySelector('dialog textarea'); field.value += '!'")
    browser.click("Save")
    browser.see("Saved")
    assert calls.range(key).kvs[0].value == value + b"!"


@pytest.mark.deep
def test_history_includes_deletes_since_the_compaction(browser, calls):
    calls.put(b"/history", b"lost")
    start = calls.put(b"/history", b"first").header.revision
    calls.compact(start)
    calls.put(b"/history", b"second\nline")
    calls.delete(b"/history")
    calls.put(b"/history", b"again")
    open_key(browser, "/history")
    browser.see("Older versions")
    titles = "[...document.querySelectorAll('.version-head b')].map(each => each.textContent).join()"
    assert browser.run(f"return {titles}") == "Created,Deleted,Version 3,Version 2"
    browser.click("Older versions")
    browser.see("The values of older versions are compacted")
    assert browser.run(f"return {titles}") == "Created,Deleted,Version 3,Version 2,Written"
    author = "[...document.querySelectorAll('.version-head .muted')].at(-1).textContent"
    assert "127.0.0.1 · Put" in browser.run(f"return {author}")
    browser.run("document.querySelectorAll('.version details')[1].open = true")
    browser.until("document.querySelector('.diff')?.innerText.includes('second')")
    diff_signs = "[...document.querySelectorAll('.diff-line')].map(each => each.dataset.mark).join('')"
    assert browser.run(f"return {diff_signs}") == "-++"
    browser.click("Restore this value")
    browser.click("Save")
    browser.see("Saved")
    assert calls.range(b"/history").kvs[0].value == b"second\nline"


@pytest.mark.deep
def test_remaining_ttl_counts_down(browser, calls):
    browser.click("New key")
    browser.fill("key", "/leased")
    browser.fill("value", "soon gone")
    browser.fill("ttl", "2")
    browser.click("Save")
    browser.see("left")
    browser.see("There is no such key.")


def test_html_in_names_and_values_is_escaped(browser, calls):
    calls.put(HTML_INJECTION, HTML_INJECTION)
    wait_for_tree_node(browser, "/odd/")
    browser.see(HTML_INJECTION.decode())  # appears in the list of changes
    open_key(browser, HTML_INJECTION.decode())
    browser.until(
        "document.querySelector('.key-value pre').textContent === arguments[0]", HTML_INJECTION.decode()
    )
    assert browser.run("return [document.title, document.querySelectorAll('main img').length]") == [
        "Keys · kvstore",
        0,
    ]


def test_key_tree_works_with_the_keyboard(browser, calls):
    calls.put(b" first/key", b"found")
    wait_for_tree_node(browser, " first/")
    browser.run("document.querySelector('.tree').focus()")
    browser.press(RIGHT)
    wait_for_tree_node(browser, "key")
    browser.press(DOWN)
    browser.press(ENTER)
    browser.see("found")
    tree = "document.querySelector('.tree')"
    current = f"document.getElementById({tree}.getAttribute('aria-activedescendant'))"
    assert browser.run(f"return [{current}.ariaLevel, {current}.ariaSelected]") == ["2", "true"]


def test_deleted_keys_are_found_by_prefix(browser, calls):
    for key in (b"/lost/one", b"/lost/recreated", b"/elsewhere"):
        calls.put(key, b"precious")
        calls.delete(key)
    calls.put(b"/lost/recreated", b"again")
    browser.fill("Search by prefix", "/lost/")
    browser.click("Deleted keys")
    browser.see("Deleted keys that begin with /lost/")
    browser.see("1 deleted key in the audit log")
    browser.click("/lost/one", ".keys-side")
    browser.see("There is no such key")
    browser.until("document.querySelectorAll('.version').length === 2")


@pytest.mark.deep
def test_a_search_for_deleted_keys_says_when_it_is_incomplete(browser, calls):
    calls.put_all((b"/many/%04d" % at, b"") for at in range(1100))
    calls.delete(b"/many/", b"/many0")
    browser.fill("Search by prefix", "/many/")
    browser.click("Search deleted keys")
    browser.see("1,000 deleted keys so far")
    browser.click("Search older changes")
    browser.see("1,100 deleted keys")


def test_services_show_outages_tags_and_container_names(browser, calls):
    ready = Instance(
        "up", "a", "10.0.0.1:80", tags=("v7",), name="shop-1", check="/", answer="passed in 9 ms"
    )
    failed = Instance("down", "b", "10.0.0.2:80", state=State.FAILED, check="/", answer="HTTP status 500")
    calls.put_all((instance.key, encode(instance)) for instance in (ready, failed))
    calls.put(b"/kvstore/services/down/c", encode(replace(failed, id="c")).replace(b'"failed"', b'"paused"'))
    browser.run("location.hash = '#/services'")
    for text in ("1 of 3 instances ready", "shop-1", "v7", "passing", "HTTP status 500"):
        browser.see(text)
    assert "passed in" not in browser.run("return document.body.innerText")
    colours = browser.run(
        "return Object.fromEntries([...document.querySelectorAll('.service-name')]"
        ".map(each => [each.textContent, getComputedStyle(each).color.match(/\\d+/g).map(Number)]))"
    )
    assert [name for name, (red, green, *_) in colours.items() if red > 1.4 * green] == ["down"]


def test_chart_axes_have_units(browser):
    browser.run("location.hash = '#/cluster'")
    labels = "[...document.querySelectorAll('.chart')].map(each => each.querySelector('text')?.textContent)"
    browser.until(f"{labels}.join() === '0/s,0/s,0 ms,0 ms'")


def test_the_role_root_may_do_everything_without_having_been_added(browser, cluster):
    def kvctl(*words):
        assert run_kvctl([f"--endpoints={cluster.endpoints[0]}", "user", *words])[0] == 0

    kvctl("add", "admin:secret")
    kvctl("grant-role", "admin", "root")
    browser.run("location.hash = '#/access'")
    browser.until("/admin\\s+root\\s+all keys\\s+all keys/.test(document.body.innerText)")
    kvctl("delete", "admin")


def test_authentication_is_turned_on_and_off(browser, calls):
    calls.put(b"/shop/price", b"12")
    calls.put(b"/secret", b"x")
    browser.run("location.hash = '#/access'")
    browser.see("Authentication is off")
    browser.click("New role")
    browser.fill("name", "shop")
    browser.fill("key", "/shop/")
    browser.click("Create")
    browser.see("/shop/…")
    browser.click("New user")
    browser.fill("name", "<b>ann</b>")
    browser.fill("password", "p")
    browser.run("document.querySelector(\"dialog [name='role shop']\").click()")
    browser.click("Create")
    browser.see("<b>ann</b>")
    browser.click("Turn on")
    browser.fill("password", "r")
    browser.fill("repeated", "r")
    browser.click("Turn on", "dialog")
    browser.see("Authentication is on")

    log_in(browser, "<b>ann</b>", "p")
    browser.see("You are <b>ann</b>")
    browser.run("location.hash = '#/keys'")
    browser.see("1 key")
    wait_for_tree_node(browser, "/shop/price")
    assert "secret" not in browser.run("return document.body.innerText")

    browser.run("document.querySelector('[title=\"Log out\"]').click()")
    browser.run(DELAY_RESPONSE, "/v3/auth/user/list")
    browser.run("location.hash = '#/access'")
    browser.until("Boolean(window.release)")
    fill_in_login(browser, "root", "r")
    browser.see("Turn off")
    browser.run("window.release()")  # delivers the late rejection of a request from before the login
    browser.click("Turn off")
    browser.click("Turn off", "dialog")
    browser.see("Authentication is off")
