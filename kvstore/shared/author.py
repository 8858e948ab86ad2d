"""Encodes the author of a write (user, address and RPC) as it is stored in the replicated log."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from kvstore.pb.internal_pb2 import Author, Authors

NAMED_MAX: Final = 5  # the most lease IDs that expired() lists in an author record
_UINT64_MASK: Final = (1 << 64) - 1


@lru_cache(4096)
def author(address: str, user: str, certificate: str, path: str) -> bytes:
    """Returns the encoded `authors` field of kvstore.internal.Authors.

    `address` is the client's address, or "" for a Unix socket. `certificate` is the common name of the client's
    certificate, which is recorded only if there is no user. `path` is the RPC, such as "/etcdserverpb.KV/Put"."""
    record = Author(
        user=user,
        address=address or "unix",
        certificate="" if user else certificate,
        call=path.rpartition("/")[2],
    )
    return Authors(authors=[record]).SerializeToString()


def by_itself(reason: str) -> bytes:
    """Returns the encoded author of a change that a member makes automatically."""
    return Authors(authors=[Author(call=reason)]).SerializeToString()


def expired(lease_ids: Sequence[int]) -> bytes:
    """Returns the encoded author of the deletions that the expiry of these leases causes."""
    listed_ids = ", ".join(f"{lease_id & _UINT64_MASK:x}" for lease_id in lease_ids[:NAMED_MAX])
    more = f" and {len(lease_ids) - NAMED_MAX} more" if len(lease_ids) > NAMED_MAX else ""
    return by_itself(f"lease {listed_ids}{more} expired")


NOBODY: Final = by_itself("")
"""The encoded author whose fields are all empty."""
