"""The types of flag values, such as durations and percentages."""

import contextlib
import re
import time
from collections.abc import Callable
from typing import Any

import click

from kvstore.cli.text import parse_duration_s
from kvstore.shared.durations import in_whole_units
lazy from kvstore.cli.times import parse_time_ms


class Parsed(click.ParamType[Any]):
    """A click parameter type. `name` is its placeholder in the help. `parse` converts text or raises ValueError."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name, self._parse = name, parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _int64(text: str) -> int:
    """Parses a signed 64-bit integer written as in Go: 16, 0x10 or 020. Raises ValueError."""
    try:
        number = int(re.sub(r"^([+-]?)0(?=[\d_])", r"\g<1>0o", text), 0)
    except ValueError:
        raise ValueError(f"{text!r} is not a valid integer.") from None
    if not -(2**63) <= number < 2**63:
        raise ValueError(f"{text} is too large: it does not fit in 64 bits.")
    return number


def _duration_s(text: str) -> float:
    """Parses a duration into seconds. Raises ValueError, which suggests a unit for a plain number."""
    try:
        return parse_duration_s(text)
    except ValueError as error:
        if re.fullmatch(r"[0-9]*\.?[0-9]+", text):
            raise ValueError(f"{error}; did you mean {text}s?") from None
        raise


def _moment_ms(text: str) -> int:
    return parse_time_ms(text, time.time_ns() // 10**6)


def _percent(text: str) -> float:
    """Parses a percentage from 0 to 100, with or without the % sign. Raises ValueError."""
    with contextlib.suppress(ValueError):
        if 0 <= (percent := float(text.removesuffix("%"))) <= 100:
            return percent
    raise ValueError(f"{text!r} is not a percentage from 0 to 100")


INT64, DURATION = Parsed("integer", _int64), Parsed("duration", _duration_s)
SECONDS = Parsed("seconds", lambda text: _int64(in_whole_units(text, "s")))
MOMENT, PERCENT = Parsed("time", _moment_ms), Parsed("percent", _percent)
