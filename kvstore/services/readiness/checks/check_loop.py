"""Checks an instance repeatedly, and reports when it becomes ready or unready."""

from __future__ import annotations

import asyncio
import logging
import random
import re
import time
from collections.abc import Awaitable, Callable

from kvstore.services.readiness.checks.health import CheckPolicy, Health
from kvstore.services.readiness.checks.probe import SLOW, Answer, Probe
from kvstore.shared.instance import State

_NUMBERS = re.compile(r"\d+")
ANSWER_CHARACTERS_MAX = 200
# The arguments are the state, the human-readable result of the last check, and the seconds for which flap damping
# (health.py) suspends checks.
OnChange = Callable[[State, str, float], None]

log = logging.getLogger(__name__)

_awaiting_listener: set[Health] = set()  # the starting instances whose last connection was refused


async def keep_checking(
    probe: Probe,
    policy: CheckPolicy,
    on_change: OnChange,
    state: State,
    on_timeout: Callable[[Answer], Awaitable[Answer]] | None = None,
) -> None:
    """Checks the instance, starting in `state`, until canceled.

    `on_change` is called for each transition to READY or FAILED. The call comes before logging, so that logging does
    not delay the announcement. `on_change` is also called with an unchanged state when the reason for not being ready
    changes. Once the instance has been ready, `on_timeout` may overrule a check that has timed out.
    """
    health = Health(probe.policy(policy), time.monotonic(), random.Random(), state)
    last_logged, probed_at, last_recorded = "", 0.0, None
    is_slow, was_alive = False, state is State.READY

    def record(answer: Answer) -> None:
        nonlocal last_logged, last_recorded, is_slow
        # Flap damping would keep a slow instance out of service after its replacement has gone.
        has_changed = health.record(
            answer.ok, time.monotonic(), may_damp=not (on_timeout and answer.is_timeout)
        )
        if answer.ok and health.state is State.READY and (has_changed or is_slow != answer.is_timeout):
            is_slow, took_ms = answer.is_timeout, 1000 * (time.monotonic() - probed_at)
            on_change(State.READY, SLOW if is_slow else f"passed in {took_ms:.1f} ms", 0.0)
        if has_changed and health.state is State.READY:
            log.info("ready after %.1f ms", health.took_s * 1e3)
        # A reason that differs only in numbers, such as a time or a process id, is not logged again.
        comparable_reason = _NUMBERS.sub("", answer.reason or answer.note)
        if has_changed and health.state is State.FAILED:
            on_change(State.FAILED, answer.reason[:ANSWER_CHARACTERS_MAX], health.flap_damping_s)
            log.warning("check failed: %s: withdrawing", answer.reason)
            if health.flap_damping_s:
                log.warning(
                    "the instance is flapping: withdrawn and not checked for %g s", health.flap_damping_s
                )
        elif comparable_reason and comparable_reason != last_logged:
            if answer.reason and health.state is not State.READY:
                on_change(health.state, answer.reason[:ANSWER_CHARACTERS_MAX], 0.0)
            log.info("%s", f"not ready: {answer.reason}" if answer.reason else answer.note)
        last_logged, last_recorded = comparable_reason, answer

    probe.on_answer = record
    try:
        while True:
            await asyncio.sleep(max(0.0, health.next_probe_at - time.monotonic()))
            probed_at = time.monotonic()
            answer = await probe.ask()
            if answer.is_timeout and on_timeout is not None and was_alive:
                answer = await on_timeout(answer)
            if answer is not last_recorded:  # an event-driven probe has already passed it to record()
                record(answer)
            was_alive = health.state is State.READY or (was_alive and answer.is_timeout)
            if probe.was_refused and health.state is State.STARTING:
                _awaiting_listener.add(health)
                health.hasten(time.monotonic(), len(_awaiting_listener))
            else:
                _awaiting_listener.discard(health)
    finally:
        _awaiting_listener.discard(health)
