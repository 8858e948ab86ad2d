"""Version 2 of an instance's record, which has access rules, as the proxy's saved state holds it."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.catalog.access import Access, password_entry
from kvstore.catalog.instance import InvalidInstance, State, decode, encode
from kvstore.services.routing.saved_state import SavedDirectory

PATH = Path(__file__).parent / "instance-record-2/directory.json"
KEY = b"/kvstore/services/admin/a"
VALUE = json.loads(json.loads(PATH.read_text())["content"]["instances"][KEY.decode()])
RULES = Access(("10.0.0.0/8",), (password_entry(b"team:5f0c"),))


def read(**changes):
    return decode(KEY, json.dumps(VALUE | changes).encode())


def test_the_saved_state_keeps_the_rules():
    directories = []
    SavedDirectory(PATH, lambda directory, changed: directories.append(directory)).restore()
    found = {one.service: (one.state, one.access, one.allows_all) for one in directories[0].instances}
    assert found == {"admin": (State.READY, RULES, False), "shop": (State.READY, None, True)}


def test_a_reader_without_access_rules_knows_no_state_of_a_private_instance():
    assert json.loads(encode(read())) == VALUE
    for state in State:
        instance = replace(read(), state=state)
        fields = json.loads(encode(instance))
        assert decode(KEY, encode(instance)) == instance
        del fields["access"]
        assert decode(KEY, json.dumps(fields).encode()).state is State.UNKNOWN


def test_an_unknown_kind_of_rule_gets_no_requests():
    assert read(access=VALUE["access"] | {"later": True}).state is State.UNKNOWN


@pytest.mark.parametrize(
    "changes",
    [
        {"state": "ready"},
        {"access": None},
        {"access": {"state": "ready"}},
        {"access": {"allow": ["10.0.0.1"]}},
        {"access": {"state": "ready", "allow": "10.0.0.1"}},
        {"access": {"state": "ready", "allow": ["all"]}},
        {"access": {"state": "ready", "passwords": ["team:5f0c"]}},
    ],
)
def test_invalid_rules_make_the_record_invalid(changes):
    with pytest.raises(InvalidInstance):
        read(**changes)
