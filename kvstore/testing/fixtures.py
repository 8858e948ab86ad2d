"""Fixtures for pytest. The member lives as long as the test session, and is emptied before each test."""

import os
from collections.abc import Iterator

import pytest

from kvstore.testing.member import RunningMember, running_member


@pytest.fixture(scope="session")
def _kvstore_session_member() -> Iterator[RunningMember]:
    with running_member() as member:
        yield member


@pytest.fixture
def kvstore_member(_kvstore_session_member: RunningMember, monkeypatch: pytest.MonkeyPatch) -> RunningMember:
    """A running member without keys or users, even if the previous test stopped or killed it. The developer's own
    contexts are hidden during the test, so that the code under test cannot reach a real cluster through them."""
    monkeypatch.setenv("KVCTL_CONFIG", os.devnull)
    monkeypatch.delenv("KVCTL_CONTEXT", raising=False)
    _kvstore_session_member.reset()
    return _kvstore_session_member


@pytest.fixture
def kvstore_endpoint(kvstore_member: RunningMember) -> str:
    """HOST:PORT of a running member without keys."""
    return kvstore_member.endpoint
