"""Finds the fields of an encoded protobuf message without decoding it. Pure."""

_FIXED64, LENGTH_DELIMITED, _FIXED32 = 1, 2, 5  # protobuf's wire types


def end_of_field(data: bytes, at: int) -> int:
    """Returns the end offset of the field that starts at `at`, or `at` if its tag or length is incomplete."""
    tag, value_at = read_varint(data, at)
    wire_type = tag & 7
    if value_at == at:
        return at
    if wire_type in (_FIXED64, _FIXED32):
        return value_at + (8 if wire_type == _FIXED64 else 4)
    number, end = read_varint(data, value_at)
    if end == value_at:
        return at
    return end + number if wire_type == LENGTH_DELIMITED else end


def head_of_field(data: bytes) -> tuple[int, int]:
    """Returns the number of the first field and, if it is length-delimited, the offset of its content."""
    tag, length_at = read_varint(data, 0)
    return tag >> 3, read_varint(data, length_at)[1]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the varint at `at` and its end offset. The offset is `at` if the varint is incomplete."""
    number = 0
    for index in range(at, min(at + 10, len(data))):
        number |= (data[index] & 0x7F) << 7 * (index - at)
        if data[index] < 0x80:
            return number, index + 1
    return 0, at
