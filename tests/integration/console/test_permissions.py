"""The Access page saves only what it appears to save, and other pages offer only what the user may do."""

import pytest

from tests.integration.console.steps import enable_auth, kvctl, log_in, visit

pytestmark = pytest.mark.slow

BUTTONS = """[...document.querySelectorAll('main button')]
  .filter(each => each.checkVisibility()).map(each => each.innerText)"""


def test_a_permission_without_a_key_is_not_reported_as_saved(tab, member):
    kvctl(member, "role add shop", "role grant-permission shop readwrite --prefix /shop/")
    visit(tab, member, "access")
    tab.click("shop")
    tab.fill("type", "read")
    tab.click("Save", "dialog")
    tab.see("Nothing was changed, because the key or prefix is empty.")
    tab.fill("key", "/shop/")
    tab.click("Save", "dialog")
    tab.see("Saved")
    readable, _, writable = kvctl(member, "role get shop").partition("KV Write")
    assert "/shop/" in readable and "/shop/" not in writable


def test_the_first_password_of_root_is_repeated_and_root_keeps_its_role(tab, member):
    visit(tab, member, "access")
    tab.click("Turn on")
    tab.fill("password", "mistyped")
    tab.fill("repeated", "intended")
    tab.click("Turn on", "dialog")
    tab.see("The passwords differ")
    tab.fill("password", "intended")
    tab.click("Turn on", "dialog")
    tab.see("Turn off")
    tab.until("!document.querySelector('dialog')")

    tab.click("root", "[data-name=users]")
    tab.run("document.querySelector(\"dialog [name='role root']\").click()")
    tab.click("Save", "dialog")
    tab.see("The user root must keep the role root while authentication is on.")
    assert "Delete this user" not in tab.text()


@pytest.mark.deep
def test_a_key_can_be_edited_only_by_a_user_who_may_write_it(tab, member):
    member.calls.put_all([(b"/theirs", b"their value"), (b"/mine/k", b"my value")])
    enable_auth(member, "read --prefix /", "write --prefix /mine/")
    visit(tab, member, "keys", "/mine/k")
    log_in(tab, "ann", "a")
    tab.until(f"['New key', 'Edit', 'Delete'].every(label => {BUTTONS}.includes(label))")
    visit(tab, member, "keys", "/theirs")
    tab.see("their value")
    assert not {"Edit", "Delete"} & set(tab.run(f"return {BUTTONS}"))

    kvctl(member, "--user=root:r role revoke-permission ann --prefix /mine/")
    tab.until(f"!{BUTTONS}.includes('New key')")
