"""A member whose log is short: python -m tests.integration.cluster.short_log, with the flags of kvstore. It keeps
nothing for a follower that is away, which so needs a snapshot when it comes back. Its segments are small, so that the
files become fewer, too. The members compare their states every second."""

import sys

from kvstore import __main__ as program
from kvstore.member.replication import log_trimming, recovery, state_comparison
from kvstore.member.wal.log import Wal

SEGMENT_BYTES = 1 << 16
SHORT_LOG = (sys.executable, "-m", "tests.integration.cluster.short_log")


def shorten_log(member):
    """To be passed to running_cluster() as `prepare`."""
    member.program = SHORT_LOG


if __name__ == "__main__":
    log_trimming.STANDSTILL_S = 0.0
    state_comparison.EVERY_S = 1.0
    Wal.create.__func__.__defaults__ = (SEGMENT_BYTES,)
    recovery.recover.__kwdefaults__["segment_bytes"] = SEGMENT_BYTES
    sys.exit(program.main())
