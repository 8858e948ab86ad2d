"""Sends generated requests to etcd 3.5.1 and to kvstore, and compares the responses. Then runs generated command lines
with etcdctl and kvctl, and compares output and exit status.

Example: python -m tests.compat.differential --calls 200000 --commands 10000

At the first difference, it prints the command or the shortest sequence of calls that shows the difference, and exits
with status 1.
"""

import argparse
import sys

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from tests.compat.differential.compare import find_difference, running_servers
from tests.compat.differential.programs import Programs


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat.differential",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--calls", type=int, default=200_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--commands", type=int, default=10_000)
    options = parser.parse_args()
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with (
        running_servers() as pair,
        Progress(*columns, console=Console(stderr=True)) as progress,
    ):
        programs = Programs(pair)
        phases = [
            ("calls", options.calls, pair.calls, lambda seed: find_difference(pair, seed)),
            ("commands", options.commands, programs.ran, programs.find_difference),
        ]
        for name, target_count, counts, find in phases:
            seed, bar = options.seed, progress.add_task(name, total=target_count)
            while counts.total() < target_count:
                if difference := find(seed):
                    print(difference)
                    return 1
                progress.update(bar, completed=min(counts.total(), target_count))
                seed += 1
            for label, count in counts.most_common():
                print(f"{count:9,}  {label}")
            print(f"{counts.total():,} {name}, seeds {options.seed} to {seed - 1}, no difference")
    return 0


sys.exit(main())
