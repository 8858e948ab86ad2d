"""The simulated storage process: a real LMDB database in this process, whose commits take simulated time.

A frame given to submit() is committed after a delay. If the member loses power before that, the commit has happened
completely or not at all, as LMDB guarantees, and the member is not notified.
"""

import os

from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, commit, open_environment, open_tables
from kvstore.member.state.storage.reader import Reader

MAP_BYTES = 64 << 20


class SimulatedBackend:
    """Implements kvstore.member.state.storage.backend.Backend."""

    def __init__(self, path, *, committed, schedule_commit, random):
        self._env = open_environment(path, map_bytes=MAP_BYTES, sync=False)
        try:
            self._tables = open_tables(self._env, create=True)
        except CORRUPTION_ERRORS:
            self._env.close()
            raise
        self._committed = committed
        self._schedule_commit = schedule_commit
        self._random = random
        self._frame = None
        self._closed = False
        self.reader = Reader(self._env, self._tables)

    def submit(self, encode):
        assert self._frame is None, "a commit is already in progress"
        self._frame = encode()
        self._schedule_commit(self._finish)

    def poll(self):
        """Does nothing: finished commits are reported by an event."""

    def drain(self):
        self._finish()

    def close(self):
        """Commits the frame in progress first, as the storage process does."""
        if self._closed:
            return
        if self._frame is not None:
            commit(self._env, self._tables, memoryview(self._frame))
        self._close_files()

    def lose_power(self):
        if self._closed:
            return
        if self._frame is not None and self._random.random() < 0.5:
            commit(self._env, self._tables, memoryview(self._frame))
        self._close_files()

    def _finish(self):
        frame, self._frame = self._frame, None
        if frame is not None and not self._closed:
            self._committed(commit(self._env, self._tables, memoryview(frame)))

    def _close_files(self):
        self._closed = True
        self._frame = None
        self.reader.close()
        self._env.close()


class SimulatedStorage:
    """Opens the backend of one process of a member, and lets it lose power."""

    def __init__(self, *, schedule_commit, random):
        self._schedule_commit = schedule_commit
        self._random = random
        self._backends = []  # the current backend, and the previous one while a snapshot replaces it

    def open(self, directory, options, *, call_soon, committed, failed):
        backend = SimulatedBackend(
            os.path.join(directory, DATABASE),
            committed=committed,
            schedule_commit=self._schedule_commit,
            random=self._random,
        )
        self._backends = [*self._backends[-1:], backend]
        return backend

    def lose_power(self):
        for backend in self._backends:
            backend.lose_power()
