"""Checks an instance repeatedly, and reports when it becomes ready or unready.

Invariant: slow checks, rate limits and flap damping withhold an instance only while other instances can serve. The
results are therefore judged twice:

    strictly     leniently    the instance is
    ready        ready        ready
    not ready    ready        ready unless its siblings can replace it
    not ready    not ready    not ready

The lenient judgment counts a slow or rate-limited check as a success. It also damps flapping toward ready: a flapping
instance that is in service counts as ready until it has failed for hold_s, because each flip would reload the proxies.

Staying in service and returning to it need different evidence: a withdrawn instance returns only with a sign of life.
A hung instance would swallow the requests that a proxy can otherwise hold for a restarting sibling. While such an
instance is needed, one additional check waits for a late response, which tells a slow instance from a hung one.

The exception is a hang that all instances share. They notice it at different times, so the first ones yield to siblings
that are only stored as healthy. Such an instance returns when it finds only slow siblings in service, unless a sibling
was still better after it would have noticed the same hang. That sibling has passed a check, so the hang is not shared.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvstore.services.readiness.checks.health import CheckPolicy, Health, LenientHealth
from kvstore.services.readiness.checks.probe import Answer, Failure, Probe
from kvstore.services.readiness.condition import STORED_ANSWERS, Condition
from kvstore.shared.instance import State

if TYPE_CHECKING:
    from kvstore.services.readiness.checks.siblings import Siblings

_NUMBERS = re.compile(r"\d+")
ANSWER_CHARACTERS_MAX = 200
LATE_RESPONSE_S = 30.0
"""The timeout in seconds of the check that waits for a late response."""
# The arguments are the state, the human-readable result of the last check, and the seconds for which flap damping
# (health.py) suspends checks.
OnChange = Callable[[State, str, float], None]

log = logging.getLogger(__name__)

_awaiting_listener: set[Health] = set()  # the starting instances whose last connection was refused


class CheckLoop:
    """Checks one instance, which has been in `state` since `since` on the monotonic clock.

    `on_change` is called for each transition to READY or FAILED. The call comes before logging, so that logging does
    not delay the announcement. `on_change` is also called with an unchanged state when the instance's condition or the
    reason for not being ready changes.
    """

    def __init__(
        self,
        probe: Probe,
        policy: CheckPolicy,
        siblings: Siblings,
        on_change: OnChange,
        *,
        since: float,
        state: State = State.STARTING,
        condition: Condition = Condition.HEALTHY,
        is_routed: bool = False,
    ) -> None:
        policy = probe.policy(policy)
        self._probe = probe
        self._policy = policy
        self._siblings = siblings
        self._on_change = on_change
        self._is_routed = is_routed
        strict_state = state if condition is Condition.HEALTHY else State.FAILED
        self._strict = Health(policy, since, random.Random(), strict_state)
        self._lenient = LenientHealth(policy, since, state=state)
        self._is_flapping = False  # as of the last check
        # FLAPPING while the instance's failures may be hidden, so that a passed check does not attract all requests.
        self._passing_condition = Condition.HEALTHY
        self._impairment = condition  # as of the last check that succeeded only leniently
        self._reported_state, self._reported_condition = state, condition
        self._grid_s = policy.jitter * policy.interval_s
        self._probed_at = 0.0
        self._last_answer: Answer | None = None
        self._last_remark = ""
        self._noticed_by = math.inf  # when siblings with the same policy will have published a shared hang
        self._replaced_at = -math.inf  # when a better sibling was last known to serve
        self._late_check: asyncio.Task[Answer] | None = None

    async def run(self) -> None:
        """Runs until canceled."""
        probe, health = self._probe, self._strict
        probe.on_answer = self._record
        try:
            while True:
                await asyncio.sleep(max(0.0, self._next_probe_at() - time.monotonic()))
                self._probed_at = time.monotonic()
                answer = await probe.ask()
                if answer is not self._last_answer:  # an event-driven probe has already recorded it
                    self._record(answer)
                if self._depends_on_siblings:
                    await self._serve_unless_replaced(answer)
                else:
                    self._siblings.close()
                    self._cancel_late_check()
                if health.flap_damping_s:
                    await self._damp(answer)
                if probe.was_refused and health.state is State.STARTING:
                    _awaiting_listener.add(health)
                    health.hasten(time.monotonic(), len(_awaiting_listener))
                else:
                    _awaiting_listener.discard(health)
        finally:
            _awaiting_listener.discard(health)
            self._siblings.close()
            self._cancel_late_check()

    @property
    def failure(self) -> Failure | None:
        """The kind of the last check's failure, if it has one."""
        return None if self._last_answer is None else self._last_answer.failure

    @property
    def _depends_on_siblings(self) -> bool:
        is_damped = self._is_flapping and self._reported_state is State.READY
        return self._strict.state is not State.READY and (self._lenient.state is State.READY or is_damped)

    def _next_probe_at(self) -> float:
        """Rounds the time of a routine check, because checks that share a wake-up need much less CPU time."""
        due_at, answer = self._strict.next_probe_at, self._last_answer
        is_routine = answer is not None and answer.ok and self._strict.state is State.READY
        return round(due_at / self._grid_s) * self._grid_s if is_routine and self._grid_s else due_at

    def _record(self, answer: Answer) -> None:
        now, impairment = time.monotonic(), self._impairment_in(answer)
        self._last_answer = answer
        if answer.is_sign_of_life:
            self._noticed_by = math.inf
        elif answer.is_timeout and self._noticed_by == math.inf:
            timeout_s = now - self._probed_at
            # The margin for publishing is short, because a sibling that this withdrawal overloads becomes slow too.
            self._noticed_by = self._probed_at + self._policy.detection_s(timeout_s) + timeout_s / 2
        self._strict.record(answer.ok, now)
        self._record_leniently(answer, impairment, now)
        if self._strict.state is State.READY:
            if self._report_ready(self._passing_condition):
                log.info("ready after %.1f ms", self._strict.took_s * 1e3)
            remark = f"not ready: {answer.reason}" if answer.reason else answer.note
            if self._is_new(remark):
                log.info("%s", remark)
        elif not self._depends_on_siblings:
            self._report_unready(answer)

    def _record_leniently(self, answer: Answer, impairment: Condition | None, now: float) -> None:
        self._lenient.record(answer.ok or impairment is not None, now)
        self._is_flapping = self._lenient.is_flapping(now)
        if self._lenient.state is State.READY:
            if not self._is_flapping:
                self._passing_condition = Condition.HEALTHY
        elif self._is_flapping:
            self._passing_condition = self._impairment = Condition.FLAPPING
        if impairment is not None:
            self._impairment = impairment

    def _impairment_in(self, answer: Answer) -> Condition | None:
        """Returns the instance's condition if the check has failed although the instance may work."""
        if answer.failure is Failure.RATE_LIMITED:
            return Condition.RATE_LIMITED
        # Without a route or an HTTP server, there is no sign of a site that would go down.
        is_slow_site = answer.failure is Failure.SLOW_RESPONSE or (answer.is_timeout and self._is_routed)
        return Condition.SLOW if is_slow_site and self._lenient.state is State.READY else None

    async def _serve_unless_replaced(self, answer: Answer) -> None:
        if self._reported_state is State.READY:
            self._report_ready(self._impairment)
        asked_at = time.monotonic()
        if is_replaced := await self._siblings.can_replace(self._impairment):
            self._replaced_at = asked_at
        if is_replaced or self._reported_state is State.READY or answer.is_sign_of_life:
            self._cancel_late_check()
            serves = not is_replaced
        else:
            serves = answer.is_timeout and (self._is_hang_shared() or self._has_responded_late())
        if not serves:
            self._report_unready(answer)
            return
        self._report_ready(self._impairment)
        self._strict.forget_flips(time.monotonic())
        remark = f"{answer.reason}; the instance stays in service, because no other instance can replace it"
        if answer.reason and self._is_new(remark):
            log.warning("%s", remark)

    def _is_hang_shared(self) -> bool:
        return self._replaced_at < self._noticed_by and self._siblings.has_slow_peer()

    def _has_responded_late(self) -> bool:
        """Returns whether the check with the long timeout has found a sign of life. Otherwise, keeps one running."""
        if self._late_check is not None and self._late_check.done():
            answer, self._late_check = self._late_check.result(), None
            if answer.is_sign_of_life:
                return True
        if self._late_check is None:
            self._late_check = asyncio.create_task(
                self._probe.with_timeout(LATE_RESPONSE_S).ask(), name="late check"
            )
        return False

    def _cancel_late_check(self) -> None:
        if self._late_check is not None:
            self._late_check.cancel()
            self._late_check = None

    async def _damp(self, answer: Answer) -> None:
        """Waits until flap damping ends, or until the instance is needed."""
        log.warning(
            "the instance is flapping: withdrawn and not checked for %g s, unless no other instance can serve",
            self._strict.flap_damping_s,
        )
        try:
            async with asyncio.timeout(self._strict.next_probe_at - time.monotonic()):
                await self._siblings.until_needed()
        except TimeoutError:  # Healthy siblings have served throughout, so no failure was hidden.
            self._passing_condition = Condition.HEALTHY
        else:
            self._strict.forget_flips(time.monotonic())
            self._on_change(State.FAILED, answer.reason[:ANSWER_CHARACTERS_MAX], 0.0)
        self._replaced_at = time.monotonic()

    def _report_ready(self, condition: Condition) -> bool:
        """Reports that the instance is ready in this condition. Returns False if that was known already."""
        if (self._reported_state, self._reported_condition) == (State.READY, condition):
            return False
        self._reported_state, self._reported_condition = State.READY, condition
        took_ms = 1000 * (time.monotonic() - self._probed_at)
        self._on_change(State.READY, STORED_ANSWERS.get(condition) or f"passed in {took_ms:.1f} ms", 0.0)
        return True

    def _report_unready(self, answer: Answer) -> None:
        is_new = self._is_new(f"not ready: {answer.reason}" if answer.reason else "")
        if self._reported_state is State.READY:
            self._reported_state = State.FAILED
            # An answer without a reason has passed, but fewer than `rise` checks have.
            reason = answer.reason or STORED_ANSWERS[self._impairment]
            self._on_change(State.FAILED, reason[:ANSWER_CHARACTERS_MAX], self._strict.flap_damping_s)
            log.warning("check failed: %s: withdrawing", reason)
        elif is_new:
            self._on_change(self._reported_state, answer.reason[:ANSWER_CHARACTERS_MAX], 0.0)
            log.info("not ready: %s", answer.reason)

    def _is_new(self, remark: str) -> bool:
        """Remembers a remark, and returns whether it differs from the last one in more than numbers, such as a time."""
        previous, self._last_remark = self._last_remark, _NUMBERS.sub("", remark)
        return self._last_remark not in ("", previous)
