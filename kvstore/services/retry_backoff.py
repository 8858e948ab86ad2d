"""Exponential backoff for requests to the store, with rate-limited logging of failures."""

import asyncio
import logging

from kvstore.client import ClientError
from kvstore.client.errors import ConnectionLost, InstanceTaken, RequestTimeout, Unreachable
from kvstore.shared.backoff import Backoff

FIRST_PAUSE_S = 0.05
MAX_PAUSE_S = 0.5
MAX_PAUSE_FOR_LONG_TTL_S = 10.0
LOG_INTERVAL_S = 10.0

log = logging.getLogger(__name__)


def store_backoff(ttl_s: float = 0.0) -> Backoff:
    """Returns the backoff for requests to the store. `ttl_s` is the TTL of the lease that could expire during retries.

    The store grants long TTLs if very many hosts depend on it (kvstore/member/api/services/readiness.py). Those hosts
    then have time to spread their attempts, and do not flood a store that has just recovered.
    """
    return Backoff(FIRST_PAUSE_S, max(MAX_PAUSE_S, min(ttl_s / 10, MAX_PAUSE_FOR_LONG_TTL_S)))


class RetryBackoff:
    """Paces and logs retries. Call failed() after each failure and succeeded() after a success."""

    def __init__(self, meanwhile: str) -> None:
        """`meanwhile` is appended to each failure's log line, and says what happens until the store responds."""
        self._meanwhile = meanwhile
        self._failing_since: float | None = None
        self._is_name_taken = False
        self._logged_at = 0.0
        self.error: Exception | None = None  # the latest failure since the last success
        self.ttl_s = 0.0  # for store_backoff()
        self._pauses = store_backoff()

    async def failed(self, problem: Exception) -> None:
        """Logs the error, at most once per LOG_INTERVAL_S, and sleeps for an increasing time. Errors other than
        ClientError are unexpected and are logged with a traceback."""
        now = asyncio.get_running_loop().time()
        self.error = problem
        is_name_taken = isinstance(problem, InstanceTaken)
        if self._failing_since is None or is_name_taken != self._is_name_taken:
            self._failing_since, self._is_name_taken = now, is_name_taken
            self._logged_at, self._pauses = 0.0, store_backoff(self.ttl_s)
        if self._logged_at == 0.0 or now - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            is_unreachable = isinstance(problem, Unreachable | ConnectionLost | RequestTimeout)
            summary = "the store cannot be reached" if is_unreachable else "the store returned an error"
            if isinstance(problem, ClientError):
                text = str(problem) if problem.advice else problem.message or type(problem).__name__
                log.warning("%s; %s", text if is_name_taken else f"{summary}: {text}", self._meanwhile)
            else:
                log.error("internal error; %s", self._meanwhile, exc_info=problem)
        await asyncio.sleep(self._pauses.next_s())

    def reached(self) -> None:
        """Records that the store is reachable, although it has not yet confirmed that the name is free."""
        if not self._is_name_taken:
            self.succeeded()

    def succeeded(self) -> None:
        """Logs the recovery if requests were failing, and resets the backoff."""
        self.error = None
        if self._failing_since is not None:
            failing_s = asyncio.get_running_loop().time() - self._failing_since
            summary = "the name is free" if self._is_name_taken else "the store is available again"
            self._failing_since, self._is_name_taken, self._logged_at = None, False, 0.0
            log.info("%s after %.1f s", summary, failing_s)
