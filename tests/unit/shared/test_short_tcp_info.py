"""Readers of TCP_INFO tolerate a truncated result, as QEMU's user-mode emulation returns."""

from types import SimpleNamespace

import pytest

from kvstore.client.transport.liveness import unanswered_count
from kvstore.member.peers.connection import acknowledged
from kvstore.shared.system.retransmission import retransmission_count


@pytest.mark.parametrize("size", [0, 1, 3, 4, 5, 24, 104])
def test_a_truncated_result_reports_nothing(size):
    sock = SimpleNamespace(getsockopt=lambda level, option, wanted: bytes(min(size, wanted)))
    assert unanswered_count(sock) == 0
    assert retransmission_count(sock) == 0
    assert acknowledged(SimpleNamespace(get_extra_info=lambda name: sock)) == 0
