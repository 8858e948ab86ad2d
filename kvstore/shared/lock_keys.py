"""The keys of locks and elections, as etcd's clients write them: PREFIX/LEASE, where LEASE is the ID of the holder's
lease in hexadecimal, and the key is attached to a lease. Any other key under PREFIX/ is unrelated to the lock."""

import re

_LEASE = re.compile(rb"-?[0-9a-f]+")


def key_of(prefix: bytes, lease_id: int) -> bytes:
    return prefix + b"%x" % lease_id


def is_holder(prefix: bytes, key: bytes, lease_id: int) -> bool:
    """Returns whether a key represents a client that holds the lock or waits for it. `lease_id` is the key's lease, or
    0. `lease_id` may differ from the ID in the key's name, because a leader may call Proclaim with another lease."""
    return lease_id != 0 and key.startswith(prefix) and _LEASE.fullmatch(key, len(prefix)) is not None
