"""Parses and formats points in time for all commands. Times are Unix milliseconds, and never pass through a float."""

import contextlib
import re
from datetime import UTC, datetime, time, timedelta

from kvstore.cli.text import quote
from kvstore.shared.durations import parse_duration_ns

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def format_time(at_ms: int) -> str:
    """Returns an RFC 3339 timestamp in the local time zone, which `parse_time_ms` reads back exactly."""
    local = (_EPOCH + at_ms * _MILLISECOND).astimezone()
    return local.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_time_ms(text: str, now_ms: int) -> int:
    """Returns the time that a timestamp, a time of day, Unix milliseconds or an age denotes. Raises ValueError.

    The result is at least 1, because requests use 0 for "no time".
    """
    word = text.strip()
    if re.fullmatch(r"[0-9]{13}", word):  # as in JSON output
        return max(1, int(word))
    if word:
        with contextlib.suppress(ValueError):
            return max(1, now_ms - parse_duration_ns(word.removesuffix(" ago")) // 10**6)
    try:
        moment = _moment(word.upper(), _EPOCH + now_ms * _MILLISECOND)
        # fold=0 and fold=1 give different results if daylight saving time skips or repeats this local time.
        candidates = {(moment.replace(fold=fold).astimezone(UTC) - _EPOCH) // _MILLISECOND for fold in (0, 1)}
    except ValueError, OverflowError:
        raise ValueError(
            f"invalid time {quote(text)}: expected a timestamp such as 2026-12-20T14:03:10Z, "
            'a local time such as "2026-12-20 15:03" or 15:03, or an age such as 10m or 7d'
        ) from None
    if len(candidates) > 1:
        raise ValueError(
            f"ambiguous time {quote(text)}: the local clock changes at that time, so add an offset such as +01:00"
        )
    return max(1, candidates.pop())


def _moment(word: str, now: datetime) -> datetime:
    """Parses a timestamp, or a time of day as its latest occurrence. A result without a zone is in local time."""
    if re.match(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}", word):
        return datetime.fromisoformat(word)
    if not re.match(r"[0-9]{1,2}:", word):
        raise ValueError(word)
    clock = time.fromisoformat("0" * (word[1] == ":") + word)  # 9:30 becomes 09:30
    today = datetime.combine(now.astimezone(clock.tzinfo).date(), clock)
    return today if today.astimezone(UTC) <= now else today - timedelta(days=1)
