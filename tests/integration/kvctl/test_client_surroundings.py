"""The Python client with the tools of its users: pytest fixtures, a type checker and other event loops."""

import subprocess
import sys

import pytest

from kvstore.testing import fixtures

_kvstore_session_member, kvstore_member = fixtures._kvstore_session_member, fixtures.kvstore_member


@pytest.mark.deep
@pytest.mark.parametrize("ending", ["kill", "stop", None])
def test_the_fixture_recovers_from_the_previous_test(kvstore_member, ending):
    with kvstore_member.client() as client:
        assert client.create("greeting", "hello")
    if ending:
        getattr(kvstore_member, ending)()


@pytest.mark.deep
def test_a_lookup_with_a_default_is_not_optional(tmp_path):
    (tmp_path / "program.py").write_text("""
from typing import assert_type
from kvstore.client import Client, sync

async def check(client: Client, blocking: sync.Client) -> None:
    assert_type(await client.value("k", b""), bytes)
    assert_type(await client.pop("k", default=b""), bytes)
    assert_type(await client.value("k"), bytes | None)
    assert_type(blocking.value("k", b""), bytes)
    assert_type(blocking.pop("k", default=b""), bytes)
    assert_type(blocking.pop("k"), bytes | None)
""")
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", str(tmp_path / "program.py")]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout
