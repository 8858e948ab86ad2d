"""Reads the input of a command, up to a size that cannot exhaust the host's memory."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator

from kvstore.cli.failures import CommandFailed
from kvstore.shared.text_files import DATA_BYTES_MAX, read_limited, too_large


def read_input(file: str = "-") -> bytes:
    """Returns the contents of a file, or of standard input for "-". Raises CommandFailed."""
    with _read_errors_reported(file):
        if file == "-":
            return read_limited(sys.stdin.buffer, DATA_BYTES_MAX)
        if os.path.getsize(file) > DATA_BYTES_MAX:
            raise too_large(DATA_BYTES_MAX)
        with open(file, "rb") as stream:
            return read_limited(stream, DATA_BYTES_MAX)


def input_lines(readline: Callable[[int], str]) -> Iterator[str]:
    """Yields the lines of standard input as they arrive. Raises CommandFailed if they are too long in total."""
    remaining = DATA_BYTES_MAX
    with _read_errors_reported("-"):
        while line := readline(remaining + 1):
            if (remaining := remaining - len(line)) < 0:
                raise too_large(DATA_BYTES_MAX)
            yield line


@contextlib.contextmanager
def _read_errors_reported(file: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandFailed(
            f"cannot read {'standard input' if file == '-' else file}: {error.strerror}"
        ) from None
