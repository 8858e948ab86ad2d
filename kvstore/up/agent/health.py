"""Turns the failures of the agent's jobs into the problem that `kvctl status` and `kvctl host list` show."""

import contextlib
import logging
import math
import time
from collections.abc import Iterator
from typing import NamedTuple

from kvstore.certs.names import CertsError
from kvstore.client.errors import ClientError, PermissionDenied, Unauthenticated, Unreachable
from kvstore.hosts.records import HostsError, Refused

FOLLOW = "follow the cluster"
TOLERANCE_S = 5.0
"""Seconds for which a failure is not reported, so that an election or a member's restart goes unnoticed."""
_EXPECTED = (CertsError, ClientError, HostsError, OSError, ValueError)
_NOT_YET_VALID = "certificate is not yet valid"
"""OpenSSL's text for X509_V_ERR_CERT_NOT_YET_VALID. The errors of the client and of an enrollment carry no code."""

log = logging.getLogger(__name__)


class _Failure(NamedTuple):
    since: float  # by the monotonic clock
    problem: str
    is_rejection: bool
    unreachable_at: float  # when the job last found no member to connect to, or -inf


class Health:
    """The latest outcome of each job, and the *findings*, which are problems that no job can solve."""

    def __init__(self) -> None:
        self._failures: dict[str, _Failure] = {}
        self._logged: dict[str, str] = {}
        self._findings: dict[str, str] = {}

    @property
    def problem(self) -> str:
        lasting = [each for each in self._failures.values() if time.monotonic() - each.since >= TOLERANCE_S]
        return max(lasting, key=lambda failure: failure.is_rejection).problem if lasting else ""

    @property
    def is_rejected(self) -> bool:
        return bool(self.problem) and any(failure.is_rejection for failure in self._failures.values())

    @property
    def findings(self) -> list[str]:
        return [finding for finding in self._findings.values() if finding]

    def find(self, subject: str, finding: str) -> None:
        """Replaces the finding about a subject. An empty finding means that the subject is in order."""
        if finding and not self._findings.get(subject):
            log.warning("%s", finding)
        self._findings[subject] = finding

    @property
    def has_failures(self) -> bool:
        """Whether any job has failed, even if too recently to be reported."""
        return bool(self._failures)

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
            self.fail(job, error)
        else:
            self.clear(job)

    def fail(self, job: str, error: Exception) -> None:
        problem = f"cannot {job}: {' '.join(str(error).split()) or type(error).__name__}"
        now = time.monotonic()
        since, _, _, unreachable_at = self._failures.get(job, _Failure(now, "", False, -math.inf))
        if isinstance(error, Unreachable) and not error.by_tls:
            unreachable_at = now
        # A member that keeps exiting, as on a full disk, can interrupt a handshake, which looks like a rejection.
        may_be_restart = isinstance(error, Unreachable) and now - unreachable_at < TOLERANCE_S
        is_rejection = _is_rejection(error) and not may_be_restart
        if _NOT_YET_VALID in problem:
            problem += "; check the hosts' clocks, and if they are right, see `kvctl host recover --new-ca`"
        elif is_rejection:
            problem = (
                f"the cluster rejects this host ({problem}); if the host was removed, or has missed a CA rotation "
                "or a restore, restart `kvctl up` with a new join token"
            )
        self._failures[job] = _Failure(since, problem, is_rejection, unreachable_at)
        is_bug = not isinstance(error, _EXPECTED)
        if (is_bug or time.monotonic() - since >= TOLERANCE_S) and self._logged.get(job) != problem:
            self._logged[job] = problem
            log.warning("%s", problem, exc_info=error if is_bug else None)


def _is_rejection(error: Exception) -> bool:
    is_by_tls = isinstance(error, Unreachable) and error.by_tls
    return is_by_tls or isinstance(error, PermissionDenied | Unauthenticated | Refused)
