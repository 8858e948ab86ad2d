"""Estimates the memory that a deletion takes in the member and its storage process, until it is stored. Pure."""

from typing import Final

from kvstore.member.state.lessor import KEY_BYTES, Lease
from kvstore.shared.memory_budget import PAGE_BYTES

BYTES_PER_DELETED_KEY: Final = 550
"""The memory for each deleted key, without the pages that the storage process copies."""
KEY_COPIES: Final = 6
"""The copies of a deleted key that the member and its storage process hold at the same time."""
PAGES_BYTES_MAX: Final = (1 << 17) * PAGE_BYTES
"""The most changed pages that LMDB keeps in memory, in bytes."""


def deletion_cost(keys: int, key_bytes: int, page_bytes: int) -> int:
    """Returns the cost of deleting `keys` keys, whose names take `key_bytes`, from pages that take `page_bytes`."""
    return BYTES_PER_DELETED_KEY * keys + KEY_COPIES * key_bytes + min(page_bytes, PAGES_BYTES_MAX)


def scattered_cost(keys: int, key_bytes: int, stored_bytes: int = PAGES_BYTES_MAX) -> int:
    """Returns the cost of deleting keys that may each lie on another page of a database of `stored_bytes`."""
    return deletion_cost(keys, key_bytes, min(PAGE_BYTES * keys, stored_bytes))


def name_bytes_of(lease: Lease) -> int:
    return lease.key_bytes - KEY_BYTES * len(lease.keys)


def lease_cost(lease: Lease, stored_bytes: int = PAGES_BYTES_MAX) -> int:
    """Returns the cost of deleting a lease's keys. The default holds however the database grows until then."""
    return scattered_cost(len(lease.keys), name_bytes_of(lease), stored_bytes)
