"""Parses and formats lists of revisions such as 7,9-12, which `kvctl undo` accepts."""

from collections.abc import Iterable

import click

from kvstore.cli.options import INT64
from kvstore.cli.text import quote


def parse_revisions(text: str) -> list[range]:
    """Returns ascending, disjoint ranges. Raises ValueError."""
    ranges = []
    for part in text.split(","):
        try:
            ends = [INT64.convert(word, None, None) for word in part.split("-", 1)]
        except click.BadParameter:
            raise ValueError(
                f"invalid revision {quote(text)}: expected a number, or a list such as 7,9-12"
            ) from None
        ranges.append(range(min(ends), max(ends) + 1))
    return merged(ranges)


def merged(ranges: Iterable[range]) -> list[range]:
    """Returns the same revisions as ascending ranges that neither overlap nor touch."""
    result: list[range] = []
    for span in sorted(ranges, key=lambda span: span.start):
        if result and span.start <= result[-1].stop:
            result[-1] = range(result[-1].start, max(result[-1].stop, span.stop))
        else:
            result.append(span)
    return result


def format_revisions(ranges: Iterable[range]) -> str:
    return ",".join(
        str(span.start) if span.start == span[-1] else f"{span.start}-{span[-1]}" for span in merged(ranges)
    )
