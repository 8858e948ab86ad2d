"""Creates the expiry hold (expiry_hold.py) of a new leader from what the member has observed before its election."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from kvstore.member.state.expiry_hold import ExpiryHold
from kvstore.member.state.instance_roles import read_role
from kvstore.member.state.machine import StateMachine


class HoldFactory:
    """Remembers the hosts whose instances expire during a hold. Those hosts have no leases that would show them to a
    new leader, which would therefore end the mass silence and remove the instances without replacements."""

    def __init__(
        self,
        machine: StateMachine,
        max_s: float,
        *,
        was_holding: Callable[[], bool],
        now: Callable[[], float],
        on_turn: list[Callable[[], None]],
    ) -> None:
        """`max_s` is the bound of a hold in seconds, and `was_holding` returns whether the latest leader held
        instances. The functions in `on_turn` must be called after entries were applied."""
        self._machine = machine
        self._max_s = max_s
        self._was_holding = was_holding
        self._now = now
        self._removed_at: dict[int, float] = {}  # by host
        on_turn.append(self._collect_hosts)

    def new_hold(self) -> ExpiryHold:
        """Returns the hold for a term in which this member is the leader."""
        self._collect_hosts()
        self._forget_old_hosts()
        return ExpiryHold(
            self._max_s, self._role_of, is_inherited=self._was_holding(), missing_hosts=list(self._removed_at)
        )

    def _role_of(self, key: bytes) -> Hashable:
        return read_role(self._machine.keyspace, key)

    def _collect_hosts(self) -> None:
        hosts = self._machine.lessor.expired_hosts
        if not hosts:
            return
        if self._was_holding():
            self._forget_old_hosts()
            self._removed_at.update(dict.fromkeys(hosts, self._now()))
        hosts.clear()

    def _forget_old_hosts(self) -> None:
        oldest = self._now() - self._max_s
        self._removed_at = {host: at for host, at in self._removed_at.items() if at > oldest}
