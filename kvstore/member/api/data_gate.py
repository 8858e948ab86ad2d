"""Holds client requests until a new member has the cluster's data, or a sole voter has replayed its log.

Until then, the member's state is empty or incomplete: a serializable read would report that old keys do not exist, a
watch would start at revision 1, and authentication would appear to be disabled. The member still accepts connections,
so that metrics and liveness probes work during a long transfer."""

from collections.abc import Callable
from functools import partial

from kvstore import errors, log
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.reads import ReadDone

LIVENESS_PROBE = "/grpc.health.v1.Health/Check"
STATUS = "/etcdserverpb.Maintenance/Status"


def has_cluster_data(driver: Driver) -> bool:
    """Returns whether the member has ever applied one of its own writes. If so, it has also applied everything that was
    committed before its first start. Such a write always occurs, because every member writes its own record at startup.
    The result comes from the database, so a restarted member does not need a quorum.

    A sole voter is its own quorum, so it must have applied a write of its current start. After a crash, its database
    lacks the last writes until it has elected itself."""
    incarnation, sequence = driver.machine.last_batch(driver.member_id)
    if driver.node.conf.voters == (driver.member_id,):
        return incarnation == driver.incarnation
    return (incarnation, sequence) != (0, 0)


class DataGate:
    """Holds requests until has_cluster_data() is true or a linearizable read succeeds, whichever comes first. The read
    usually does."""

    def __init__(
        self, driver: Driver, now: Callable[[], float], election_timeout_s: float, on_open: Callable[[], None]
    ) -> None:
        self._now = now
        self._election_timeout_s = election_timeout_s
        self._leader_seen_at = now()
        self._driver = driver
        self._on_open = on_open
        self._is_open = False
        self._waiting: dict[object, tuple[str, ReadDone]] = {}  # ticket -> (method path, callback)
        driver.on_turn.append(self._after_iteration)

    def holds(self, path: str) -> bool:
        """Returns whether a request for the method `path` has to wait. After an election timeout without a leader,
        Status is served (and reports "no leader"), because disaster recovery uses Status to find the member with the
        most recent log."""
        if path == STATUS and not self._driver.leader_id:
            return self._now() - self._leader_seen_at < self._election_timeout_s
        return path != LIVENESS_PROBE

    def wait(self, path: str, done: ReadDone) -> None:
        """Calls done(None) when the call may proceed, or done(error) after the request timeout."""
        ticket = object()
        self._waiting[ticket] = path, done
        self._driver.read(partial(self._read_finished, ticket))

    def _read_finished(self, ticket: object, problem: errors.StoreError | None) -> None:
        if problem is None:
            self._open()
        elif ticket in self._waiting:
            _, done = self._waiting.pop(ticket)
            done(errors.NoDataYet() if isinstance(problem, errors.RequestTimeout) else problem)

    def _after_iteration(self) -> None:
        if has_cluster_data(self._driver):
            self._open()
        elif self._driver.leader_id:
            self._leader_seen_at = self._now()
        elif not self.holds(STATUS):
            for ticket in [ticket for ticket, (path, _) in self._waiting.items() if path == STATUS]:
                _, done = self._waiting.pop(ticket)
                log.contained(done, None)

    def _open(self) -> None:
        if self._is_open:
            return
        self._is_open = True
        # A new list, because the driver may be iterating over the current one.
        self._driver.on_turn = [hook for hook in self._driver.on_turn if hook != self._after_iteration]
        self._on_open()
        waiting, self._waiting = self._waiting, {}
        for _, done in waiting.values():
            log.contained(done, None)
