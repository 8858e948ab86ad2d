"""Linearizable reads that wait for a read index. A read index is a commit index that the leader has confirmed (Raft
thesis 6.4). All reads of one pass of the driver share a round, which is one request for a read index. Pure.

A read that arrives after a round has started waits for the next one, because the index of the running round may be
older than a write that was acknowledged in the meantime. A round that failed or got no response is retried with a new
context (request ID). A context is never reused, so a late response cannot be mistaken for a newer one. Times are
monotonic seconds, passed in.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore import errors

ReadDone = Callable[[errors.StoreError | None], None]
Waiter = tuple[float, ReadDone]
"""The deadline and the callback of one read."""


@dataclass(slots=True)
class Round:
    """One request for a read index. `context` identifies the request, and `index` is None until it is answered."""

    context: int
    waiters: list[Waiter]
    started: float
    index: int | None = None


@dataclass(slots=True)
class ReadRounds:
    """Groups linearizable reads into rounds, and releases them once their round's index is applied."""

    timeout_s: float
    retry_s: float
    _next_context: int
    retries: int = 0  # rounds that were repeated
    timeouts: int = 0  # reads that got no answer in time
    awaiting_round: list[Waiter] = field(default_factory=list)  # the reads that wait for the next round
    _in_flight: dict[int, Round] = field(default_factory=dict)
    confirmed: list[Round] = field(default_factory=list)  # the rounds whose index is not applied yet

    def add(self, done: ReadDone, now: float) -> None:
        """Adds a read. Calls done(None) once local state has every write acknowledged so far, or done(error) on
        timeout."""
        self.awaiting_round.append((now + self.timeout_s, done))

    def start(self, now: float) -> int:
        """Starts a round for the waiting reads, and returns its context."""
        self._next_context += 1
        waiters, self.awaiting_round = self.awaiting_round, []
        self._in_flight[self._next_context] = Round(self._next_context, waiters, now)
        return self._next_context

    def answered(self, context: int, index: int) -> None:
        round_ = self._in_flight.pop(context, None)
        if round_ is not None:
            round_.index = index
            self.confirmed.append(round_)

    def failed(self, context: int) -> bool:
        """Moves the reads of a failed round to the next one. Returns False if the round is unknown."""
        round_ = self._in_flight.pop(context, None)
        if round_ is None:
            return False
        self.awaiting_round = round_.waiters + self.awaiting_round
        self.retries += 1
        return True

    def ready(self, applied: int) -> list[ReadDone]:
        """Removes and returns the reads whose index is applied."""
        ready: list[ReadDone] = []
        unapplied_rounds: list[Round] = []
        for round_ in self.confirmed:
            assert round_.index is not None, f"answered round {round_.context} has no index"
            if round_.index <= applied:
                ready += [done for _, done in round_.waiters]
            else:
                unapplied_rounds.append(round_)
        self.confirmed = unapplied_rounds
        return ready

    def overdue(self, now: float) -> list[ReadDone]:
        """Removes and returns the reads whose deadline has passed. Rounds without an answer are repeated."""
        for context in [
            context for context, round_ in self._in_flight.items() if round_.started + self.retry_s <= now
        ]:
            self.failed(context)
        expired: list[ReadDone] = []
        self.awaiting_round, overdue = _split_overdue(self.awaiting_round, now)
        expired += overdue
        for round_ in [*self._in_flight.values(), *self.confirmed]:
            round_.waiters, overdue = _split_overdue(round_.waiters, now)
            expired += overdue
        self.timeouts += len(expired)
        return expired

    def close(self) -> list[ReadDone]:
        """Removes and returns all reads."""
        rounds = [*self._in_flight.values(), *self.confirmed]
        remaining = [done for _, done in self.awaiting_round] + [
            done for round_ in rounds for _, done in round_.waiters
        ]
        self.awaiting_round, self.confirmed = [], []
        self._in_flight.clear()
        return remaining


def _split_overdue(waiters: list[Waiter], now: float) -> tuple[list[Waiter], list[ReadDone]]:
    """Returns the waiters that still have time, and the callbacks of the others."""
    waiting = [(deadline, done) for deadline, done in waiters if deadline > now]
    return waiting, [done for deadline, done in waiters if deadline <= now]
