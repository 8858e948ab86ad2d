"""Parses and formats durations in Go's notation, which etcd uses, extended with days. Pure."""

import re

_UNITS_NS = {
    "d": 86_400 * 10**9,
    "h": 3_600 * 10**9,
    "m": 60 * 10**9,
    "s": 10**9,
    "ms": 10**6,
    **dict.fromkeys(("us", "µs", "μs"), 10**3),
    "ns": 1,
}
# One number with its unit, such as 1.5h. The groups are the whole part, the fraction and the unit.
# The limit on digits keeps every duration within the range of a float.
_PART = re.compile(r"(?=\.?[0-9])([0-9]{0,40})(?:\.([0-9]{0,40}))?(d|h|ms|us|µs|μs|ns|m|s)")


def parse_duration(text: str) -> float:
    """Returns the seconds of a duration such as 500ms, 1h30m or 7d. The empty string is 0. Raises ValueError."""
    return parse_duration_ns(text) / 10**9


def in_whole_units(text: str, unit: str) -> str:
    """Converts a duration to a count for a flag that takes a plain number of "s" or "ms". Other text is returned
    unchanged. Raises ValueError if the duration is not a whole number of that unit."""
    if not _PART.match(text) or _PART.sub("", text):
        return text
    count, rest = divmod(parse_duration_ns(text), _UNITS_NS[unit])
    if rest:
        raise ValueError(f'invalid duration "{text}": expected a multiple of 1{unit}')
    return str(count)


def parse_duration_ns(text: str) -> int:
    """Returns the exact nanoseconds of a duration. A day always has 24 hours. Raises ValueError."""
    if text.startswith("-"):
        raise ValueError("a duration cannot be negative; where it can be switched off, use 0")
    if text in ("", "0", "+0"):
        return 0
    unsigned = text.removeprefix("+")
    if not unsigned or _PART.sub("", unsigned):
        raise ValueError(f'invalid duration "{text}": expected a value such as 500ms, 5s, 1h30m or 7d')
    total = 0
    for whole, fraction, unit in _PART.findall(unsigned):
        total += int(whole + fraction) * _UNITS_NS[unit] // 10 ** len(fraction)
    return total


def age(seconds: float) -> str:
    """Formats a duration in its two largest units, for example 1d9h."""
    remaining = max(0, int(seconds))
    parts = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, remaining = divmod(remaining, size)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts[:2]) or "0s"
