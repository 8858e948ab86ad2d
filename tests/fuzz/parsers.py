"""What our own parsers do with damaged input: they accept it or refuse it with their own exception, soon, and with
little memory. Any other exception is a bug.

The samples are valid inputs made here. A new input is a sample changed at a few places: bytes flipped, removed,
repeated, replaced by numbers at the edge of their range, or by a piece of another sample. Each parser's exceptions
guide the search: an input that is refused in a new place becomes a sample, too.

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
NUMBERS = (
    *(b"\x00", b"\x7f", b"\x80", b"\x7f\xff\xff\xff", b"\x80" + bytes(7)),
    *(b"\xff" * n for n in (1, 2, 4, 8)),
)


class TooSlow(BaseException):
    """Not an Exception, so that no parser handles it."""


@dataclass
class Parser:
    name: str
    parse: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]  # what it may raise
    samples: list[bytes]
    words: tuple[bytes, ...] = ()  # of its language
    inputs: int = 100  # in a test
    # Lines of the calls at which inputs failed.
    places: set[tuple[int | None, ...]] = field(default_factory=set)

    def try_one(self, data):
        """Returns a traceback if the input shows a bug."""
        try:
            with _time_limit():
                self.parse(data)
        except self.refusals as refusal:
            place = tuple(line for _, line in traceback.walk_tb(refusal.__traceback__))[-8:]
            if place not in self.places:
                self.places.add(place)
                self.samples.append(data)
        except (Exception, TooSlow):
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


def changed(parser, random):
    """Returns a new input."""
    data = bytearray(random.choice(parser.samples))
    for _ in range(random.choice((1, 1, 2, 3, 8))):
        at = random.randrange(len(data) + 1)
        size = random.choice((1, 2, 4, 8, random.randrange(1, 60)))
        match random.randrange(7):
            case 0 if at < len(data):
                data[at] ^= 1 << random.randrange(8)
            case 1:
                del data[at : at + size]
            case 2:
                data[at:at] = data[at : at + size] * random.choice((1, 2, 50))
            case 3:
                number = random.choice(NUMBERS)
                data[at : at + len(number)] = number
            case 4:
                other = random.choice(parser.samples)
                begin = random.randrange(len(other) + 1)
                data[at : at + random.choice((0, size))] = other[begin : begin + size]
            case 5 if parser.words:
                data[at : at + random.choice((0, size))] = random.choice(parser.words)
            case _:
                data[at : at + size] = random.randbytes(size)
    return bytes(data[:INPUT_BYTES_MAX])


def search(parser, random, *, inputs=0, seconds=0.0):
    """Tries so many inputs, or for so long. Returns how many, and one input for each bug, by its traceback."""
    end, tried = time.monotonic() + seconds, 0
    found = {}
    while tried < inputs or ((tried % 64 or time.monotonic() < end) and not inputs):
        data = changed(parser, random)
        if problem := parser.try_one(data):
            found.setdefault(problem, data)
        tried += 1
    return tried, found


def main():
    from tests.fuzz.targets import parsers

    options = argument_parser(__doc__)
    options.add_argument("--minutes", type=float, default=1.0, help="for all parsers together (default: 1)")
    options.add_argument("--only", nargs="+", metavar="NAME")
    options.add_argument("--seed", type=int, default=1)
    given = options.parse_args()
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    bugs = 0
    with tempfile.TemporaryDirectory(prefix="kvstore-fuzz-") as folder:
        chosen = [each for each in parsers(Path(folder)) if not given.only or each.name in given.only]
        for parser in chosen:
            seconds = 60 * given.minutes / len(chosen)
            tried, found = search(parser, Random(f"{parser.name} {given.seed}"), seconds=seconds)
            print(
                f"{parser.name}: {tried:,} inputs, {len(parser.places)} kinds of refusal, {len(found)} bugs",
                flush=True,
            )
            for problem, data in found.items():
                print(f"  {binascii.hexlify(data[:400]).decode()}\n{problem}", flush=True)
            bugs += len(found)
    return 1 if bugs else 0


if __name__ == "__main__":
    sys.exit(main())
