"""Builds range, put and delete requests from arguments. An option that is None takes its default. Pure."""

from typing import Literal, Protocol

from kvstore.client.arguments import to_bytes
from kvstore.pb import etcdserverpb_pb2 as pb

Key = str | bytes
SortOrder = Literal["ascend", "descend"]
SortTarget = Literal["key", "version", "create", "mod", "value"]

EVERYTHING = b"\0"
_SORT_ORDERS = {"ascend": pb.RangeRequest.ASCEND, "descend": pb.RangeRequest.DESCEND}
_SORT_TARGETS = {
    "key": pb.RangeRequest.KEY,
    "version": pb.RangeRequest.VERSION,
    "create": pb.RangeRequest.CREATE,
    "mod": pb.RangeRequest.MOD,
    "value": pb.RangeRequest.VALUE,
}


class HasId(Protocol):
    """A lease object, which can be passed as `lease=` instead of its ID."""

    @property
    def id(self) -> int: ...


class UnopenedId(int):
    """The ID of a lease that has not been granted yet. It equals 0, but must not be mistaken for "no lease"."""


def require_opened(lease_id: object) -> None:
    """Raises ValueError if this is the ID of a lease whose block has not been entered."""
    if isinstance(lease_id, UnopenedId):
        raise ValueError(
            "the lease has not been granted yet: enter it first, as in `with client.lease(10) as lease:` "
            "(or `async with`), or call client.lease_grant(10) for a lease that is not renewed"
        )


def prefix_end(prefix: bytes) -> bytes:
    """Returns the range end for this prefix, or a zero byte ("to the last key") if the prefix has no successor."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else EVERYTHING


def key_range(
    key: Key, *, range_end: Key | None = None, prefix: bool = False, from_key: bool = False
) -> tuple[bytes, bytes]:
    """Returns the protocol's (key, range_end) for one key, [key, range_end), a prefix, or all keys from `key` on."""
    if (range_end is not None) + prefix + from_key > 1:
        raise ValueError("only one of range_end, prefix and from_key can be given")
    first = to_bytes(key)
    if prefix:
        return (first, prefix_end(first)) if first else (EVERYTHING, EVERYTHING)
    if from_key:
        return first or EVERYTHING, EVERYTHING
    return first, b"" if range_end is None else to_bytes(range_end)


def range_request(
    key: Key,
    *,
    range_end: Key | None = None,
    prefix: bool = False,
    from_key: bool = False,
    revision: int = 0,
    limit: int = 0,
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    sort_order: SortOrder | None = None,
    sort_target: SortTarget | None = None,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> pb.RangeRequest:
    first, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
    return pb.RangeRequest(
        key=first,
        range_end=end,
        revision=revision,
        limit=limit,
        serializable=serializable,
        keys_only=keys_only,
        count_only=count_only,
        sort_order=_SORT_ORDERS[sort_order] if sort_order else pb.RangeRequest.NONE,
        sort_target=_SORT_TARGETS[sort_target] if sort_target else pb.RangeRequest.KEY,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
    )


def put_request(
    key: Key,
    value: str | bytes = b"",
    *,
    lease: int | HasId = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> pb.PutRequest:
    lease_id = getattr(lease, "id", lease)
    require_opened(lease_id)
    return pb.PutRequest(
        key=to_bytes(key),
        value=to_bytes(value),
        lease=lease_id,  # type: ignore[arg-type]
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )


def delete_request(
    key: Key,
    *,
    range_end: Key | None = None,
    prefix: bool = False,
    from_key: bool = False,
    prev_kv: bool = False,
) -> pb.DeleteRangeRequest:
    first, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
    return pb.DeleteRangeRequest(key=first, range_end=end, prev_kv=prev_kv)
