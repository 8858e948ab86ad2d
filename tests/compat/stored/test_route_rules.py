"""Version 1 of the record of a route's access rules, as the store and the proxy's saved state hold it."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.catalog.access import password_entry
from kvstore.catalog.route_rules import UNREADABLE, RouteRules, decode_rules, encode_rules
from kvstore.catalog.routes import read_table
from kvstore.client.results import KeyValue
from kvstore.services.routing.saved_state import SavedDirectory

PATH = Path(__file__).parent / "route-rules-1/directory.json"
VALUE = json.loads(PATH.read_text())["content"]["rules"]["admin/shop.example/admin"].encode()
RULES = RouteRules((("10.0.0.0/8", "203.0.113.7"),), (password_entry(b"team:5f0c"),), plain_http=True)
STORED = {"admin": {"shop.example/admin": RULES}}


def test_the_store_keeps_the_rules():
    table, invalid = read_table([KeyValue(b"/kvstore/routes/admin/shop.example/admin/.rules", VALUE)])
    assert table.stored_rules == STORED and not invalid and not table.owners
    assert encode_rules(RULES) == VALUE


def test_the_store_keeps_the_exemptions():
    value = PATH.with_name("exemptions.json").read_bytes().strip()
    rules = replace(RULES, no_password=(("/webhooks",), ("/webhooks", "10.1.0.0/16")))
    assert decode_rules(value) == rules and encode_rules(rules) == value


def test_the_saved_state_keeps_the_rules():
    directories = []
    SavedDirectory(PATH, lambda directory, changed: directories.append(directory)).restore()
    assert directories[0].routes.stored_rules == STORED


@pytest.mark.parametrize(
    "changes",
    [
        {"version": 2},
        {"later": True},
        {"lists": [], "passwords": []},
        {"lists": ["10.0.0.0/8"]},
        {"lists": [["all"]]},
        {"lists": [[10]]},
        {"passwords": ["team:5f0c"]},
        {"passwords": None},
        {"no_password": ["/webhooks"]},
        {"no_password": [["/"]]},
        {"no_password": None},
    ],
)
def test_a_record_that_cannot_be_read_admits_no_visitor(changes):
    for value in (json.dumps(json.loads(VALUE) | changes).encode(), b"", b"\xff", b"[]"):
        assert decode_rules(value) == UNREADABLE == decode_rules(encode_rules(UNREADABLE))
