"""Computes and checks bcrypt hashes of passwords, outside the event loop.

Computing a hash takes tens of milliseconds by design, so the computations are queued and limited:
  - each user has a queue, served round-robin, so guessing one user's password does not delay other users;
  - after a wrong password that user's queue pauses, and each further failure lengthens the pause;
  - clients that log in concurrently with the same password share one hash computation;
  - a repeated wrong password is rejected immediately, so clients with an outdated password delay no one;
  - all unknown user names share one queue, and their passwords are hashed too, so that neither the timing nor the
    response reveals which users exist;
  - a login that cannot finish before its deadline yields to other logins. Otherwise, with a long queue, every hash
  would finish just
    after its client has given up, and no client would ever get a token;
  - queues have a maximum length, above which requests are rejected.
The hashes are computed in PasswordThread. Everything else runs on the event loop.
"""

import asyncio
import math
import re
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any
lazy import hashlib

lazy import bcrypt

from kvstore import errors, log
from kvstore.shared.backoff import delay_s

PASSWORD_BYTES_MAX = 72  # bcrypt ignores further bytes
WAITING_PER_USER_MAX = 64
WAITING_MAX = 1024
PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 1.0
REJECTED_ATTEMPTS_MAX = 1024
GRANT_S = 0.25
"""The seconds that a busy member needs, after computing the hash, to replicate the token and respond."""
COST_MIN, COST_MAX = 4, 16
"""The accepted bcrypt costs of hashes that were computed elsewhere. A hash of cost 16 takes 3 s, during which no other
user can log in. A --bcrypt-cost above COST_MAX raises the upper limit."""
# The groups are: everything up to the salt's last character, the cost, the salt's last character, and the checksum.
_HASH = re.compile(rb"(\$2[abxy]\$(\d\d)\$[./A-Za-z0-9]{21})([./A-Za-z0-9])([./A-Za-z0-9]{31})")
_LETTERS = b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"  # bcrypt's base64 alphabet
_UNKNOWN_USERS = ""  # name of the queue for all unknown users
_NEW_HASHES = "\0"  # name of the queue for new hashes, which only root can request

Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]
"""run(work, done) calls work() in a thread, and then calls done(result) on the event loop. If work() raises an
exception, the result is Internal()."""


Attempt = tuple[str, bytes, bytes]
"""A login attempt: the user name, the password, and the hash with which the password is compared."""
Caller = tuple[Callable[[bool], None], Callable[[], bool]]
"""The `done` and `wanted` arguments of one call to check()."""


@dataclass(slots=True)
class _Job:
    """A queued hash computation. `attempt` is None if the job hashes a new password."""

    work: Callable[[], Any]
    done: Callable[[Any], None]
    attempt: Attempt | None = None
    callers: list[Caller] = field(default_factory=list)
    deadline: float = math.inf  # the latest deadline of the callers

    @property
    def is_wanted(self) -> bool:
        return self.attempt is None or any(wanted() for _, wanted in self.callers)


class Passwords:
    """Queues password checks and new hashes, and runs them one at a time."""

    def __init__(
        self,
        *,
        cost: int,
        run: Run,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
        on_accepted: Callable[[float, float], None],
    ) -> None:
        """`on_accepted` is called for each correct password, with the seconds since it was queued and the seconds that
        its hash took. Wrong passwords are not reported, so that a client without credentials cannot extend leases."""
        self._on_accepted = on_accepted
        self._cost = cost
        self._run = run
        self._now = now
        self._call_later = call_later
        self._is_running = False
        self._running_since = 0.0
        self._last_hash_s = 0.0  # how long the last hash took
        self._waiting_count = 0
        self._queues: dict[str, deque[_Job]] = {}  # by user, in the order in which the users are served
        # By user: the number of consecutive wrong passwords, and the time at which the pause ends.
        self._failures: dict[str, tuple[int, float]] = {}
        self._rejected_attempts: dict[bytes, None] = {}  # digests of failed attempts, oldest first
        self._timer_at: float | None = None
        self._dummy_hash = b"$2b$%02d$" % cost + b"." * 53  # 22 characters of salt and 31 of checksum

    def check(
        self,
        user: str,
        hashed: bytes | None,
        password: str,
        done: Callable[[bool], None],
        wanted: Callable[[], bool] = lambda: True,
        deadline: float = math.inf,
    ) -> None:
        """Calls `done` once with whether the password is correct, unless wanted() has become false by then. `hashed` is
        None if the user does not exist or has no password. Raises TooManyRequests, or AuthenticationFailed if the same
        attempt has already failed. `deadline` is the time at which the client will give up."""
        password_bytes = password.encode()
        usable_hash = self.usable(hashed or b"")
        has_valid_length = len(password_bytes) <= PASSWORD_BYTES_MAX
        compared_hash = usable_hash or self._dummy_hash
        queue = user if hashed is not None else _UNKNOWN_USERS
        attempt, callers = (user, password_bytes, compared_hash), [(done, wanted)]
        if self._rejected_attempts and _digest(attempt) in self._rejected_attempts:
            raise errors.AuthenticationFailed
        for job in self._queues.get(queue, ()):
            if job.attempt == attempt:
                job.callers += callers
                job.deadline = max(job.deadline, deadline)
                return
        queued_at = self._now()

        def work() -> bool:
            matches = bcrypt.checkpw(password_bytes[:PASSWORD_BYTES_MAX], compared_hash)
            return matches and bool(usable_hash) and has_valid_length

        def finished(result: bool | errors.Internal) -> None:
            is_correct = result is True
            if is_correct:
                self._failures.pop(queue, None)
                self._on_accepted(self._now() - queued_at, self._last_hash_s)
            else:
                count, _ = self._failures.get(queue, (0, 0.0))
                pause_s = delay_s(PAUSE_FIRST_S, PAUSE_MAX_S, count)
                self._failures[queue] = count + 1, self._now() + pause_s
                if result is False:
                    self._rejected_attempts[_digest(attempt)] = None
                    if len(self._rejected_attempts) > REJECTED_ATTEMPTS_MAX:
                        del self._rejected_attempts[next(iter(self._rejected_attempts))]
            for callback, is_wanted in callers:
                if is_wanted():
                    callback(is_correct)

        self._add(queue, _Job(work, finished, attempt, callers, deadline))

    def usable(self, hashed: bytes) -> bytes:
        """Returns the hash in the form that Python's bcrypt accepts, or b"" if the hash is malformed or its cost is out
        of range. The last four bits of the salt are cleared, because other implementations ignore those bits and some
        set them."""
        match = _HASH.fullmatch(hashed)
        if match is None or not COST_MIN <= int(match[2]) <= max(COST_MAX, self._cost):
            return b""
        last_salt_index = _LETTERS.index(match[3]) & 0x30  # keeps the high two of the character's six bits
        return match[1] + _LETTERS[last_salt_index : last_salt_index + 1] + match[4]

    def make(self, password: str, done: Callable[[bytes | errors.Internal], None]) -> None:
        """Hashes the password and calls done(hash). Raises PasswordTooLong or TooManyRequests."""
        password_bytes = password.encode()
        if len(password_bytes) > PASSWORD_BYTES_MAX:
            raise errors.PasswordTooLong

        def work() -> bytes:
            return bcrypt.hashpw(password_bytes, bcrypt.gensalt(self._cost))

        self._add(_NEW_HASHES, _Job(work, done))

    def _add(self, queue: str, job: _Job) -> None:
        jobs = self._queues.setdefault(queue, deque())
        if len(jobs) >= WAITING_PER_USER_MAX or self._waiting_count >= WAITING_MAX:
            raise errors.TooManyRequests
        jobs.append(job)
        self._waiting_count += 1
        self._run_next()

    def _run_next(self) -> None:
        while self._waiting_count and not self._is_running:
            now = self._now()
            unpaused_queues = [name for name in self._queues if self._paused_until(name) <= now]
            if not unpaused_queues:
                self._wake_at(min(self._paused_until(name) for name in self._queues))
                return
            job = self._take_job(self._choose(unpaused_queues, now))
            if job.is_wanted:
                self._is_running, self._running_since = True, now
                self._run(job.work, lambda result, job=job: self._finished(job, result))  # type: ignore[misc]

    def _choose(self, queues: list[str], now: float) -> str:
        """Returns the first queue whose next job can finish before its deadline, or is no longer wanted. If there is
        none, returns the queue whose next job has the most time left."""
        finished_at = now + 2 * self._last_hash_s + GRANT_S
        for name in queues:
            job = self._queues[name][0]
            if job.deadline >= finished_at or not job.is_wanted:
                return name
        return max(queues, key=lambda name: self._queues[name][0].deadline)

    def _take_job(self, queue: str) -> _Job:
        """Removes the first job of a queue, and puts the queue behind all others."""
        jobs = self._queues.pop(queue)
        job = jobs.popleft()
        if jobs:
            self._queues[queue] = jobs
        self._waiting_count -= 1
        return job

    def _finished(self, job: _Job, result: Any) -> None:
        self._is_running, self._last_hash_s = False, self._now() - self._running_since
        try:
            job.done(result)
        finally:
            self._run_next()

    def _paused_until(self, queue: str) -> float:
        _, pause_ends_at = self._failures.get(queue, (0, 0.0))
        return pause_ends_at

    def _wake_at(self, when: float) -> None:
        if self._timer_at is not None and self._timer_at <= when:
            return
        self._timer_at = when

        def wake() -> None:
            self._timer_at = None
            self._run_next()

        self._call_later(max(0.0, when - self._now()), wake)


def _digest(attempt: Attempt) -> bytes:
    """Returns a digest that identifies a login attempt until the password changes. The input includes the stored hash,
    which salts the digest."""
    return hashlib.sha256(repr(attempt).encode()).digest()


class PasswordThread:
    """A thread that computes the hashes."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")

    def run(self, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """See Run. Does not call done() if the thread was closed meanwhile."""
        future = self._executor.submit(work)

        def finished(future: Future[Any]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            if error is not None:
                log.unexpected(error)
            self._loop.call_soon_threadsafe(done, future.result() if error is None else errors.Internal())

        future.add_done_callback(finished)

    def close(self) -> None:
        self._executor.shutdown(wait=True, cancel_futures=True)
