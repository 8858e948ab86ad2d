"""Live settings: the content of a view, decoded into the application's own type."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from kvstore.client.recipes.fields import construct
from kvstore.client.recipes.snapshots import ViewSnapshot

T = TypeVar("T")

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Outcome(Generic[T]):
    """The result of decoding the view's snapshots, up to the snapshot with the sequence number `number`."""

    number: int
    last_valid: tuple[T] | None  # wrapped in a tuple, because None may be a valid value
    error: Exception | None


class Decoded(Generic[T]):
    """The content of a view, decoded by a function or class. `View.decoded()` creates it.

    The decoder runs in the thread that calls `get()`, and only after the content has changed. If the decoder raises an
    exception, the last valid value stays in use, a warning is logged, and `error` holds the exception."""

    def __init__(
        self,
        decoder: Callable[..., T],
        prefix: str,
        snapshot: Callable[[], ViewSnapshot],
        history: Callable[[], Sequence[ViewSnapshot]],
    ) -> None:
        self._decoder = decoder
        self._prefix = prefix
        self._snapshot = snapshot
        self._history = history
        self._outcome: _Outcome[T] = _Outcome(-1, None, None)

    def get(self) -> T:
        """Returns the decoded value of the latest valid snapshot. Raises `ValueError` if none has been valid since the
        view was opened."""
        outcome = self._update()
        if outcome.last_valid is None:
            raise ValueError(
                f"the settings under {self._prefix!r} are invalid: {outcome.error}"
            ) from outcome.error
        return outcome.last_valid[0]

    @property
    def error(self) -> Exception | None:
        """The exception that the decoder raised for the current snapshot, or None if that snapshot is valid."""
        return self._update().error

    def _update(self) -> _Outcome[T]:
        snapshot, outcome = self._snapshot(), self._outcome
        if snapshot._number <= outcome.number:
            return outcome
        try:
            outcome = _Outcome(snapshot._number, (self._decode(snapshot),), None)
        except Exception as error:
            log.warning(
                "ignoring invalid settings under %r at revision %d: %s",
                self._prefix,
                snapshot.revision,
                error,
            )
            last_valid = self._last_valid(outcome.number, snapshot._number) or outcome.last_valid
            outcome = _Outcome(snapshot._number, last_valid, error)
        if outcome.number > self._outcome.number:  # Another thread may have decoded a newer snapshot.
            self._outcome = outcome
        return outcome

    def _last_valid(self, after: int, before: int) -> tuple[T] | None:
        """Returns the newest valid value among the snapshots whose numbers lie between `after` and `before`. These
        snapshots were replaced before get() could decode them."""
        for snapshot in reversed(self._history()):
            if after < snapshot._number < before and snapshot.revision:
                try:
                    return (self._decode(snapshot),)
                except Exception:
                    continue
        return None

    def _decode(self, snapshot: ViewSnapshot) -> T:
        if isinstance(self._decoder, type):
            fields = {
                key.removeprefix(self._prefix).removeprefix("/"): value for key, value in snapshot.items()
            }
            return construct(self._decoder, fields)
        return self._decoder(snapshot)
