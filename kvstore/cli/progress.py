"""Shows the progress of long commands as a temporary line on stderr, if stderr is a terminal."""

import contextlib
import sys
from collections.abc import Callable, Iterator

lazy from rich.console import Console
lazy from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

Advance = Callable[[str, int, int], None]
"""Called with the name of the step, the amount done, and the total amount or 0 if it is unknown."""


@contextlib.contextmanager
def progress(*, of_bytes: bool = True) -> Iterator[Advance]:
    """Yields a function that updates the progress line. `of_bytes` means that the amounts are bytes. Without a
    terminal, nothing is printed and rich is not imported."""
    if not sys.stderr.isatty():
        yield lambda step, done, total: None
        return

    columns = (DownloadColumn(), TransferSpeedColumn()) if of_bytes else (MofNCompleteColumn(),)
    with Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        *columns,
        TimeRemainingColumn(),
        console=Console(stderr=True),
        transient=True,
    ) as display:
        task, current = display.add_task("", total=None), ""

        def advance(step: str, done: int, total: int) -> None:
            nonlocal current
            if step != current:
                current = step
                display.reset(task, description=step)
            display.update(task, completed=done, total=max(total, done) if total else None)

        yield advance
