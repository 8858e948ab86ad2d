"""The agent advises a new join token only if the cluster rejects the host."""

from unittest import mock

from kvstore.client.errors import Unreachable
from kvstore.up.agent.health import FOLLOW, Health


def test_a_restarting_member_is_no_rejection_but_a_lasting_tls_failure_is():
    health = Health()
    with mock.patch("kvstore.up.agent.health.time") as clock:
        for second in range(30):
            clock.monotonic.return_value = second
            with health.attempt(FOLLOW):
                raise Unreachable("closed", by_tls=second % 2 == 1 or second > 20)
            assert health.is_rejected == ("join token" in health.problem) == (second >= 25)
