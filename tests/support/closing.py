"""Closes what a test's helpers have opened, and fails a test that leaves an LMDB environment open.

The garbage collector must never close an environment. lmdb identifies open environments by their inode numbers, and
forgets a number only after it has closed the file. If the collector does that in another thread, the file system can
meanwhile give the number to a later test's database, which lmdb rejects as "already open in this process".
"""

import contextlib
from unittest import mock

import lmdb

_scopes = []
"""The ExitStack of each active closing_scope(), the innermost last."""


def close_later(close):
    """Calls `close` at the end of the running test, or of the module if a wider fixture is being set up. Does nothing
    outside of pytest."""
    if _scopes:
        _scopes[-1].callback(close)


@contextlib.contextmanager
def closing_scope():
    """Runs the functions that close_later() gets within the block. Then closes every LMDB environment that was opened
    within the block and is still open, and raises AssertionError if there is one."""
    paths = {}

    def open_and_record(path, **options):
        paths[environment := lmdb.open(path, **options)] = path
        return environment

    try:
        with mock.patch.object(lmdb, "Environment", open_and_record), contextlib.ExitStack() as stack:
            _scopes.append(stack)
            stack.callback(_scopes.pop)
            yield
    finally:
        leaked = [path for environment, path in paths.items() if _is_open(environment)]
        for environment in paths:
            environment.close()
    assert not leaked, f"these LMDB environments were left open: {leaked}"


def _is_open(environment):
    try:
        environment.path()
    except lmdb.Error:
        return False
    return True
