"""The note of a crashed command in a claim is read in every released format."""

from pathlib import Path

import pytest

from kvstore.catalog.crash_notes import Crash, read_crash, with_crash
from kvstore.services.readiness.docker.lineage import Origin, claim_value, read_claim

FORMAT_1 = Path(__file__).with_name("crash-note-1.json").read_bytes()
CRASH = Crash("a", "h1", "the command exited with status 1")
ORIGIN = Origin("h1", "", "shop")


def test_format_1():
    assert read_crash(FORMAT_1) == CRASH
    assert read_claim(b"/kvstore/routes/shop/shop.example/", FORMAT_1).origin == ORIGIN
    assert with_crash(claim_value(ORIGIN), CRASH) == FORMAT_1
    assert with_crash(FORMAT_1, None) == claim_value(ORIGIN)


@pytest.mark.parametrize("value", [b"", b"\xff", b"[]", b'{"crash":3}', b'{"crash":{"instance":1}}'])
def test_an_invalid_value_has_no_note_and_can_get_one(value):
    assert read_crash(value) is None and read_crash(with_crash(value, CRASH)) == CRASH
