"""Passes an instance's state on to its announcer and the log, once for each change."""

import logging
import re
from collections.abc import Callable

from kvstore.catalog.condition import STORED_ANSWERS, Condition
from kvstore.catalog.instance import State

_NUMBERS = re.compile(r"\d+")
ANSWER_CHARACTERS_MAX = 200
# The arguments are the state, the human-readable result of the last check, the seconds for which flap damping
# (health.py) suspends checks, and Instance.responds_late.
OnChange = Callable[[State, str, float, bool | None], None]

log = logging.getLogger(__name__)


class Report:
    """What has been reported about an instance. `on_change` is called before logging, which would delay it."""

    def __init__(self, on_change: OnChange, state: State, condition: Condition) -> None:
        self._on_change = on_change
        self._state = state
        self._condition = condition
        self._responds_late: bool | None = None
        self._last_remark = ""

    @property
    def is_serving(self) -> bool:
        return self._state is State.READY

    def ready(self, condition: Condition, responds_late: bool | None, took_s: float) -> bool:
        """Reports that the instance is ready after a check of `took_s`. Returns False if that was known already."""
        if self.is_serving and (self._condition, self._responds_late) == (condition, responds_late):
            return False
        self._state, self._condition, self._responds_late = State.READY, condition, responds_late
        text = STORED_ANSWERS.get(condition) or f"passed in {1000 * took_s:.1f} ms"
        self._on_change(State.READY, text, 0.0, responds_late)
        return True

    def unready(self, reason: str, impairment: Condition, flap_damping_s: float) -> None:
        """Reports that the instance is not ready. `reason` is empty if fewer than `rise` checks have passed."""
        is_new = self._is_new(f"not ready: {reason}" if reason else "")
        if self.is_serving:
            self._state = State.FAILED
            reason = reason or STORED_ANSWERS[impairment]
            self._on_change(State.FAILED, reason[:ANSWER_CHARACTERS_MAX], flap_damping_s, None)
            log.warning("check failed: %s: withdrawing", reason)
        elif is_new:
            self._on_change(self._state, reason[:ANSWER_CHARACTERS_MAX], 0.0, None)
            log.info("not ready: %s", reason)

    def damping_ended(self, reason: str) -> None:
        """Reports that flap damping has ended early for the withdrawn instance."""
        self._on_change(State.FAILED, reason[:ANSWER_CHARACTERS_MAX], 0.0, None)

    def remark(self, level: int, text: str) -> None:
        """Logs a remark unless it is empty or repeats the last one."""
        if self._is_new(text):
            log.log(level, "%s", text)

    def _is_new(self, remark: str) -> bool:
        """Remembers a remark, and returns whether it differs from the last one in more than numbers, such as a time."""
        previous, self._last_remark = self._last_remark, _NUMBERS.sub("", remark)
        return self._last_remark not in ("", previous)
