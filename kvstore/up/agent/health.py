"""Turns the failures of the agent's jobs into the problem that `kvctl status` and `kvctl host list` show."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator

from kvstore.certs.names import CertsError
from kvstore.client.errors import ClientError, PermissionDenied, Unreachable
from kvstore.hosts.records import HostsError, Refused

TOLERANCE_S = 5.0
"""Seconds for which a failure is not reported, so that an election or a member's restart goes unnoticed."""
_EXPECTED = (CertsError, ClientError, HostsError, OSError, ValueError)

log = logging.getLogger(__name__)


class Health:
    """The latest outcome of each job."""

    def __init__(self) -> None:
        self._failures: dict[
            str, tuple[float, str, bool]
        ] = {}  # since when, the problem, and whether it is a rejection
        self._logged: dict[str, str] = {}

    @property
    def problem(self) -> str:
        lasting = [
            failure for failure in self._failures.values() if time.monotonic() - failure[0] >= TOLERANCE_S
        ]
        return max(lasting, key=lambda failure: failure[2])[1] if lasting else ""

    @property
    def is_rejected(self) -> bool:
        return bool(self.problem) and any(is_rejection for *_, is_rejection in self._failures.values())

    def is_failing(self, job: str) -> bool:
        return job in self._failures

    def clear(self, job: str) -> None:
        self._failures.pop(job, None)
        if self._logged.pop(job, ""):
            log.info("the agent can %s again", job)

    @contextlib.contextmanager
    def attempt(self, job: str) -> Iterator[None]:
        """Records the outcome of the block, and suppresses its exception. `job` completes the words "cannot …"."""
        try:
            yield
        except Exception as error:
            problem = f"cannot {job}: {' '.join(str(error).split()) or type(error).__name__}"
            if is_rejection := _is_rejection(error):
                problem = (
                    f"the cluster rejects this host ({problem}); if the host was removed or has missed a CA rotation, "
                    "restart `kvctl up` with a new join token"
                )
            since = self._failures[job][0] if job in self._failures else time.monotonic()
            self._failures[job] = since, problem, is_rejection
            is_bug = not isinstance(error, _EXPECTED)
            if (is_bug or time.monotonic() - since >= TOLERANCE_S) and self._logged.get(job) != problem:
                self._logged[job] = problem
                log.warning("%s", problem, exc_info=is_bug)
        else:
            self.clear(job)


def _is_rejection(error: Exception) -> bool:
    is_by_tls = isinstance(error, Unreachable) and error.by_tls
    return is_by_tls or isinstance(error, PermissionDenied | Refused) or "has been revoked" in str(error)
