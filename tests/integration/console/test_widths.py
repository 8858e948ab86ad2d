"""Every page of the console is usable at widths from 390 to 1,440 pixels."""

import pytest

from kvstore.catalog.instance import State
from tests.integration.console.steps import WIDTHS, announce, assert_fits, kvctl, visit

pytestmark = [pytest.mark.deep, pytest.mark.timeout(120)]

LONG_KEY = "/" + "a_long_name_" * 6 + "1"


def test_addresses_and_check_results_are_readable(tab, member):
    reason = "connection refused: nothing listens on 127.0.0.1:9001"
    announce(member, "storefront", "192.168.100.200:32768", tags=("v1",), state=State.FAILED, answer=reason)
    visit(tab, member, "services/*")
    tab.see(reason)
    assert_fits(tab, ".table-row :is([data-column=instance], [data-column=check])")


def test_the_editor_of_a_long_key_shows_its_buttons(tab, member):
    member.calls.put(LONG_KEY.encode(), b"value")
    visit(tab, member, "keys", LONG_KEY)
    tab.click("Edit")
    assert_fits(tab, "dialog button", height=400)


def test_keys_with_a_long_prefix_can_be_told_apart(tab, member):
    member.calls.put_all((f"{LONG_KEY}{end}".encode(), b"") for end in ("-first", "-second"))
    visit(tab, member, "keys")
    tab.fill("Search by prefix", LONG_KEY)
    tab.see("2 keys found")
    assert_fits(tab, ".tree-name, .tree-name > :last-child")


def test_a_permission_is_readable(tab, member):
    kvctl(member, "role add shop", "role grant-permission shop read --prefix /kvstore/services/shop/")
    visit(tab, member, "access")
    tab.see("/kvstore/services/shop/")
    assert_fits(tab, ".table-row [data-column=read]")


def test_no_page_scrolls_sideways(tab, member):
    announce(member, "a_long_name_" * 5, "192.168.100.200:32768")
    member.calls.put(LONG_KEY.encode(), b"value" * 100)
    kvctl(member, f"user add {'name' * 15}:pass")
    for page, key, text in (
        ("services/" + "a_long_name_" * 5, None, "1 of 1"),
        ("cluster", None, "1 of 1"),
        ("keys", LONG_KEY, "Created"),
        ("keys/deleted", None, "0 deleted keys"),
        ("access", None, "namename"),
    ):
        visit(tab, member, page, key)
        tab.see(text)
        for width in WIDTHS:
            tab.size(width, 900)
            boxes = "[...document.querySelectorAll('body, main, .card, .table, .key-body')]"
            wide = f"return {boxes}.filter(each => each.scrollWidth > each.clientWidth).map(each => each.className)"
            assert tab.run(wide) == [], (page, width)


def test_long_tags_stay_on_one_line_and_can_be_told_apart(tab, member):
    for number in (1, 2):
        tags = ("shop", f"release-2027-01-09-build.{number}0451")
        announce(member, "web", f"10.0.0.{number}:80", tags=tags)
    visit(tab, member, "services/web")
    tab.see("50% of requests")
    assert_fits(tab, ".table-row .tag:first-child > :last-child", height=1200)
    for width in WIDTHS:
        tab.size(width, 900)
        heights = "[...document.querySelectorAll('.release b')].map(each => each.offsetHeight < 30)"
        assert tab.run(f"return {heights}") == [True, True], width


def test_an_empty_list_of_changes_leaves_a_phones_screen_to_the_keys(tab, member):
    tab.size(390, 844)
    visit(tab, member, "keys")
    tab.see("Live")
    height = "document.querySelector('.keys-side').offsetHeight"
    assert tab.run(f"return {height}") < 80
    member.calls.put(b"/k", b"v")
    tab.until(f"{height} > 150")
    tab.see("created")
