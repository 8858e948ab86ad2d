"""Rejects a transaction with too many operations before it is decoded, because decoding alone could exhaust the
member's memory. services/write_memory.py applies the exact limit afterward."""

from typing import Final

from kvstore import errors
from kvstore.member.protobuf_fields import LENGTH_DELIMITED, end_of_field, read_varint
from kvstore.shared.memory_budget import MemoryBudget

UNCHECKED_FRACTION: Final = 512
"""A request of up to this fraction of the memory limit is not scanned. An empty comparison takes two bytes, and about
50 times as many when it is decoded."""
_FIELDS_PER_OPERATION: Final = 2  # a RequestOp and its request
_OPERATION_TAGS: Final = (2 << 3 | LENGTH_DELIMITED, 3 << 3 | LENGTH_DELIMITED)  # success and failure
_NESTED_TAGS: Final = (4 << 3 | LENGTH_DELIMITED,)  # RequestOp.request_txn
_GROUP_TYPES: Final = (3, 4)  # the wire types of the tags around a group, which have no value


def check_encoded_txn(data: bytes, memory_bytes: int) -> None:
    """Raises TransactionTooLarge if the encoded TxnRequest has more fields than a permitted transaction can have.
    The scan ends at malformed data, where decoding will fail."""
    if len(data) <= memory_bytes // UNCHECKED_FRACTION:
        return
    fields_left = _FIELDS_PER_OPERATION * MemoryBudget(memory_bytes).operations
    at, ends = 0, [len(data)]  # the ends of the enclosing messages: alternately a TxnRequest and a RequestOp
    while ends:
        if at >= ends[-1]:
            ends.pop()
            continue
        tag, value_at = read_varint(data, at)
        end = value_at if tag & 7 in _GROUP_TYPES else end_of_field(data, at)
        if end == at:
            return
        fields_left -= 1
        if fields_left < 0:
            raise errors.TransactionTooLarge("has too many operations", memory_bytes)
        if tag in (_OPERATION_TAGS if len(ends) % 2 else _NESTED_TAGS):
            ends.append(end)
            at = read_varint(data, value_at)[1]
        else:
            at = end
