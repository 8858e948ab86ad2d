"""A test that leaves an LMDB environment open fails, and does not affect later tests."""

import pytest

from kvstore.member.state.storage.process import open_environment
from tests.support.closing import close_later, closing_scope


def test_an_open_environment_is_reported_and_closed(tmp_path):
    path = str(tmp_path / "state.mdb")
    with pytest.raises(AssertionError, match=r"left open.*state\.mdb"), closing_scope():
        open_environment(path, map_bytes=1 << 20, sync=False)
    with closing_scope():
        close_later(open_environment(path, map_bytes=1 << 20, sync=False).close)
