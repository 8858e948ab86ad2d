"""The keys of a queue, in layout 1. Go's consumers take every key that begins with the queue's name, so only waiting
values are stored there. The other keys of the queue `app/jobs` are under `app/__jobs/`:

    receipts/RANDOM/LEASE          the result of a client's last transaction (_receipts.py)
    consumers/read/LEASE           a read lock, which the claims of one client share
    claimed/LEASE/REVISION/NAME    a claimed value, without a lease, so that it survives its consumer
    failed/NAME                    a queue of the values that have used up their attempts

A value's NAME is [PRIORITY/]NANOSECONDS[-SUFFIX]. The suffix is random, or else counts the value's failed attempts,
in a form that every release accepts. REVISION makes a claimed key unique, because Go's PriorityQueue reuses names.
"""

import re
import secrets
import time

from kvstore.client.arguments import to_bytes
from kvstore.client.results import KeyValue

FAILURES_MAX = 15
"""The most failed attempts that a name can count. With more, the random suffix of an older producer could too easily be
taken for a count."""
_FAILURES = re.compile(rb"-0000000([0-9a-f])$")


class QueueKeys:
    """The prefixes of one queue."""

    def __init__(self, name: bytes) -> None:
        start = name.rstrip(b"/").rfind(b"/") + 1
        self.values = name + b"/"
        self.aside = name[:start] + b"__" + name[start:] + b"/"
        self.receipts = self.aside + b"receipts/"
        self.lock_name = self.aside + b"consumers"
        self.consumers = self.lock_name + b"/read/"
        self.claimed = self.aside + b"claimed/"
        self.failed_name = self.aside + b"failed"

    def name_of(self, waiting: KeyValue) -> bytes:
        return to_bytes(waiting.key).removeprefix(self.values)

    def claim_key(self, consumer_key: bytes, waiting: KeyValue) -> bytes:
        lease = consumer_key.removeprefix(self.consumers)
        return self.claimed + b"%s/%d/%s" % (lease, waiting.mod_revision, self.name_of(waiting))

    def transferred(self, claim_key: bytes, consumer_key: bytes) -> bytes:
        """Returns the key that a claimed value has under another consumer."""
        rest = claim_key.removeprefix(self.claimed).partition(b"/")[2]
        return self.claimed + consumer_key.removeprefix(self.consumers) + b"/" + rest

    def consumer_of(self, claim_key: bytes) -> bytes:
        return self.consumers + claim_key.removeprefix(self.claimed).partition(b"/")[0]

    def claims_of(self, consumer_key: bytes) -> bytes:
        """Returns the prefix of a consumer's claimed values."""
        return self.claimed + consumer_key.removeprefix(self.consumers) + b"/"

    def claimed_name(self, claim_key: bytes) -> bytes:
        return claim_key.removeprefix(self.claimed).split(b"/", 2)[-1]


def failures_of(key: bytes) -> int:
    return int(found[1], 16) if (found := _FAILURES.search(key)) else 0


def new_name(like: bytes = b"", failures: int = 0) -> bytes:
    """Returns a name at the end of the queue, with the priority of the name `like`."""
    priority, slash, _ = like.rpartition(b"/")
    suffix = min(failures, FAILURES_MAX) or max(secrets.randbits(32), FAILURES_MAX + 1)
    return priority + slash + b"%016d-%08x" % (time.time_ns(), suffix)
