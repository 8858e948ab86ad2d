"""Undoes the changes that a failed command has made to the operator's directory.

Only the command's own changes are undone, because `kvctl up` may be writing to the same directory. The record is in
memory: a killed command leaves valid files, and repeating it completes its work.
"""

import contextlib
import itertools
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from kvstore.shared.system.durable import write_file


@dataclass
class _Journal:
    warn: Callable[[str], object]
    undo_steps: list[tuple[Path, Callable[[], object]]] = field(default_factory=list)
    discarded: list[Path] = field(default_factory=list)

    def keep(self) -> None:
        self.undo_steps.clear()
        while self.discarded:
            self._attempt("delete", path := self.discarded.pop(), partial(shutil.rmtree, path))

    def undo(self) -> None:
        for path, step in reversed(self.undo_steps):
            self._attempt("undo the change of", path, step)

    def _attempt(self, verb: str, path: Path, step: Callable[[], object]) -> None:
        try:
            step()
        except FileNotFoundError:
            pass
        except OSError as error:
            self.warn(f"cannot {verb} {path}: {error.strerror}")


_journal = ContextVar[_Journal | None]("journal", default=None)


@contextlib.contextmanager
def all_or_nothing(warn: Callable[[str], object]) -> Iterator[None]:
    """Undoes the block's changes since the last keep() if it raises. `warn` is told about what cannot be cleaned up."""
    with _journal.set(journal := _Journal(warn)):
        try:
            yield
        except BrokenPipeError:  # The work is done, and only its report was not read.
            journal.keep()
            raise
        except BaseException:
            journal.undo()
            raise
        journal.keep()


def keep() -> None:
    """Makes the changes so far final, because something that cannot be undone depends on them."""
    if journal := _journal.get():
        journal.keep()


def before_write(path: Path) -> None:
    """Records the content of a file that is about to be created or replaced."""
    if _journal.get() is None:
        return
    try:
        content, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    except FileNotFoundError:
        _record(path, path.unlink)
    except PermissionError:  # A file of another user can still be replaced, if the directory is writable.
        pass
    else:
        _record(path, partial(_restore, path, content, mode))


def make_directory(path: Path) -> None:
    """Creates a private directory and its parents, unless they exist."""
    missing = list(itertools.takewhile(lambda each: not os.path.lexists(each), (path, *path.parents)))
    for each in reversed(missing):
        _record(each, each.rmdir)
    path.mkdir(mode=0o700, parents=True, exist_ok=True)


def install_directory(draft: Path, path: Path) -> None:
    """Renames a new directory to `path`."""
    draft.rename(path)
    _record(path, partial(shutil.rmtree, path))


def delete_directory(path: Path) -> None:
    """Deletes a directory with its contents. Until the change is final, the directory only has a hidden name."""
    if (journal := _journal.get()) is None:
        shutil.rmtree(path)
        return
    hidden = path.rename(path.with_name(f".deleted-{os.urandom(8).hex()}"))
    journal.discarded.append(hidden)
    _record(path, partial(hidden.rename, path))


def _record(path: Path, undo_step: Callable[[], object]) -> None:
    if journal := _journal.get():
        journal.undo_steps.append((path, undo_step))


def _restore(path: Path, content: bytes, mode: int) -> None:
    if path.read_bytes() != content:  # The write may be what has failed.
        write_file(path, content, mode=mode, keep_owner=True)
