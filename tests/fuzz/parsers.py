"""A mutation fuzzer for the project's parsers.

A parser must either accept an input or reject it with one of its own exceptions, within limits on time and memory. Any
other exception is a bug.

targets.py provides valid samples. Each new input is a sample with a few mutations: bytes are flipped, removed,
repeated, or replaced by boundary values or by part of another sample. An input that is rejected at a new place in the
code becomes a sample too, which guides the search.

  python -m tests.fuzz.parsers --minutes 10              all parsers in turn
  python -m tests.fuzz.parsers --only dns --seed 7
"""

import binascii
import resource
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.support.programs import argument_parser

INPUT_SECONDS_MAX = 2  # of CPU time
INPUT_BYTES_MAX = 32 << 10
MEMORY_BYTES_MAX = 2 << 30  # address space of the whole process
BOUNDARY_VALUES = (
    *(b"\x00", b"\x7f", b"\x80", b"\x7f\xff\xff\xff", b"\x80" + bytes(7)),
    *(b"\xff" * n for n in (1, 2, 4, 8)),
)


class TooSlow(BaseException):
    """Parsing exceeded the time limit. This is a BaseException, so that no parser catches it."""


@dataclass
class Parser:
    name: str
    parse: Callable[[bytes], object]
    rejections: tuple[type[Exception], ...]  # the exceptions that `parse` may raise
    samples: list[bytes]
    words: tuple[bytes, ...] = ()  # tokens of the input language, which mutations insert
    inputs: int = 100  # the number of inputs that test_parsers.py tries
    # The line numbers of each distinct traceback with which an input was rejected.
    rejection_sites: set[tuple[int | None, ...]] = field(default_factory=set)

    def try_one(self, data):
        """Parses one input. Returns a traceback if the input reveals a bug, and otherwise ""."""
        try:
            with _time_limit():
                self.parse(data)
        except self.rejections as rejection:
            site = tuple(line for _, line in traceback.walk_tb(rejection.__traceback__))[-8:]
            if site not in self.rejection_sites:
                self.rejection_sites.add(site)
                self.samples.append(data)
        except Exception, TooSlow:
            return traceback.format_exc(limit=-6)
        return ""


@contextmanager
def _time_limit():
    def stop(number, frame):
        raise TooSlow

    previous = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, INPUT_SECONDS_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def mutate(parser, random):
    """Returns a random sample of the parser with random mutations."""
    data = bytearray(random.choice(parser.samples))
    for _ in range(random.choice((1, 1, 2, 3, 8))):
        offset = random.randrange(len(data) + 1)
        size = random.choice((1, 2, 4, 8, random.randrange(1, 60)))
        match random.randrange(7):
            case 0 if offset < len(data):
                data[offset] ^= 1 << random.randrange(8)
            case 1:
                del data[offset : offset + size]
            case 2:
                data[offset:offset] = data[offset : offset + size] * random.choice((1, 2, 50))
            case 3:
                number = random.choice(BOUNDARY_VALUES)
                data[offset : offset + len(number)] = number
            case 4:
                other = random.choice(parser.samples)
                begin = random.randrange(len(other) + 1)
                data[offset : offset + random.choice((0, size))] = other[begin : begin + size]
            case 5 if parser.words:
                data[offset : offset + random.choice((0, size))] = random.choice(parser.words)
            case _:
                data[offset : offset + size] = random.randbytes(size)
    return bytes(data[:INPUT_BYTES_MAX])


def search(parser, random, *, inputs=0, seconds=0.0):
    """Tries `inputs` inputs or, if that is 0, runs for `seconds`. Returns the number of inputs tried, and a dictionary
    that maps the traceback of each bug to an input that causes it."""
    end, input_count = time.monotonic() + seconds, 0
    failures = {}
    while input_count < inputs or ((input_count % 64 or time.monotonic() < end) and not inputs):
        data = mutate(parser, random)
        if problem := parser.try_one(data):
            failures.setdefault(problem, data)
        input_count += 1
    return input_count, failures


def main():
    from tests.fuzz.targets import parsers

    command_line = argument_parser(__doc__)
    command_line.add_argument(
        "--minutes", type=float, default=1.0, help="for all parsers together (default: 1)"
    )
    command_line.add_argument("--only", nargs="+", metavar="NAME")
    command_line.add_argument("--seed", type=int, default=1)
    arguments = command_line.parse_args()
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    bugs = 0
    with tempfile.TemporaryDirectory(prefix="kvstore-fuzz-") as folder:
        selected_parsers = [
            parser for parser in parsers(Path(folder)) if not arguments.only or parser.name in arguments.only
        ]
        for parser in selected_parsers:
            seconds = 60 * arguments.minutes / len(selected_parsers)
            input_count, failures = search(parser, Random(f"{parser.name} {arguments.seed}"), seconds=seconds)
            print(
                f"{parser.name}: {input_count:,} inputs, {len(parser.rejection_sites)} kinds of rejection, "
                f"{len(failures)} bugs",
                flush=True,
            )
            for problem, data in failures.items():
                print(f"  {binascii.hexlify(data[:400]).decode()}\n{problem}", flush=True)
            bugs += len(failures)
    return 1 if bugs else 0


if __name__ == "__main__":
    sys.exit(main())
