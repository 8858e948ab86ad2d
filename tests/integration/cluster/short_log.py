"""Runs a member that trims its log early: python -m tests.integration.cluster.short_log, with the flags of kvstore.

The member keeps no entries for an unreachable follower, so that follower needs a snapshot when it returns. The first
log segment is small, so that trimming soon deletes it. The members compare their states every second."""

import sys

from kvstore import __main__ as program
from kvstore.member.replication import log_trimming, state_comparison
from kvstore.member.wal.log import Wal
from tools.launcher.waiting import wait_for

FIRST_SEGMENT_BYTES = 1 << 16
SHORT_LOG = (sys.executable, "-m", "tests.integration.cluster.short_log")


def shorten_log(member):
    """Makes the member run this module. Pass it to running_cluster() as `prepare`."""
    member.program = SHORT_LOG


def put_until_trimmed(member):
    """Puts keys through the member until it has deleted its first log segment.

    A fixed number of puts would be unreliable: both the end of the segment and the point at which the log is trimmed
    depend on how the puts are batched."""
    (first_segment,) = member.data_dir.rglob("0000000000000001.wal")

    def put_and_check():
        member.calls.put_all((b"k%d" % (number % 9), b"") for number in range(1_000))
        return not first_segment.exists()

    wait_for(put_and_check, "the first log segment is deleted", timeout_s=60)


if __name__ == "__main__":
    log_trimming.STANDSTILL_S = 0.0
    state_comparison.EVERY_S = 1.0
    Wal.create.__func__.__defaults__ = (FIRST_SEGMENT_BYTES,)
    sys.exit(program.main())
