"""Judges the results of an instance's checks twice: strictly and leniently. Pure: `now` is passed in.

The lenient judgment counts a slow or rate-limited check as a success. It also damps flapping toward ready: a flapping
instance that is in service counts as ready until it has failed for hold_s, because each flip would reload the proxies.
"""

from random import Random

from kvstore.catalog.condition import Condition
from kvstore.catalog.instance import State
from kvstore.services.readiness.checks.health import CheckPolicy, Health, LenientHealth
from kvstore.services.readiness.checks.probe import Answer, Failure


class Judgment:
    """What its own checks say about an instance, which has been in `state` and `condition` since `since`."""

    def __init__(
        self,
        policy: CheckPolicy,
        since: float,
        random: Random,
        state: State,
        condition: Condition,
        is_routed: bool,
    ) -> None:
        self.strict = Health(policy, since, random, state if condition is Condition.HEALTHY else State.FAILED)
        # FLAPPING while the instance's failures may be hidden, so that a passed check does not attract all requests.
        self.passing_condition = Condition.HEALTHY
        self.impairment = condition  # as of the last check that succeeded only leniently
        self._lenient = LenientHealth(policy, since, state=state)
        self._is_flapping = False  # as of the last check
        self._is_routed = is_routed

    def record(self, answer: Answer, now: float) -> None:
        """Applies the result of a check."""
        impairment = self._impairment_in(answer)
        self.strict.record(answer.ok, now)
        self._lenient.record(answer.ok or impairment is not None, now)
        self._is_flapping = self._lenient.is_flapping(now)
        if self._lenient.state is State.READY:
            if not self._is_flapping:
                self.passing_condition = Condition.HEALTHY
        elif self._is_flapping:
            self.passing_condition = self.impairment = Condition.FLAPPING
        if impairment is not None:
            self.impairment = impairment

    def depends_on_siblings(self, is_serving: bool) -> bool:
        """Returns whether the instance is ready only leniently, and so serves unless its siblings can replace it."""
        is_damped = self._is_flapping and is_serving
        return self.strict.state is not State.READY and (self._lenient.state is State.READY or is_damped)

    def _impairment_in(self, answer: Answer) -> Condition | None:
        """Returns the instance's condition if the check has failed although the instance may work."""
        if answer.failure is Failure.RATE_LIMITED:
            return Condition.RATE_LIMITED
        # Without a route or an HTTP server, there is no sign of a site that would go down.
        is_slow_site = answer.failure is Failure.SLOW_RESPONSE or (answer.is_timeout and self._is_routed)
        return Condition.SLOW if is_slow_site and self._lenient.state is State.READY else None
