"""A member that lends connections to read processes whatever its load, and whether or not a core is idle:
python -m tests.cluster.eager_readers, with the flags of kvstore."""

import sys

from kvstore import __main__ as program
from kvstore.member.readers import child, pool
from kvstore.member.replication import log_trimming

EAGER_READERS = (sys.executable, "-m", "tests.cluster.eager_readers")

if __name__ == "__main__":
    pool.BUSY_ABOVE = pool.READING_ABOVE = pool.IDLE_CORES_MIN = -100.0
    pool.BUSY_FOR_S, pool.BACKOFF_S, child.IDLE_BELOW = 0.05, 0.0, -1.0
    log_trimming.STANDSTILL_S = 0.0  # a follower that was away needs a snapshot
    sys.exit(program.main())
