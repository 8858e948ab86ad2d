"""Updates a member's peer URLs in the cluster when it is started with another address.

This happens only if --initial-advertise-peer-urls has changed since the last start. Otherwise the cluster's member list
is authoritative, because `kvctl member update` may have changed it.
"""

import asyncio
import os
from collections.abc import Callable

from kvstore import log
from kvstore.member.commands import Kind
from kvstore.member.replication.driver import Driver
from kvstore.member.server.fatal import call_or_fail
from kvstore.member.settings.config import Config
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.shared.system.durable import write_file

RETRY_INTERVAL_S = 5.0


class PeerAddress:
    """Proposes this member's new peer URLs until the cluster has accepted them."""

    def __init__(
        self, config: Config, machine: StateMachine, member_id: int, now: Callable[[], float]
    ) -> None:
        self._machine = machine
        self._member_id = member_id
        self._now = now
        self._retry_at = 0.0
        self._path = os.path.join(config.data_dir, "member", "peer-urls")
        self._urls = sorted(str(url) for url in config.initial_advertise_peer_urls)
        previous_urls = self._read()
        self._is_up_to_date = not config.advertises_peer_urls or previous_urls == self._urls
        if config.advertises_peer_urls and previous_urls is None:  # the first start
            self._is_up_to_date = True
            self._write()

    def update(self, driver: Driver) -> None:
        """Proposes the change if there is one. Called at every tick once the member is ready to serve clients."""
        if self._is_up_to_date or self._now() < self._retry_at:
            return
        own_record = self._machine.cluster.members.get(self._member_id)
        if own_record is None or sorted(own_record.member.peerURLs) == self._urls:
            self._store_urls()
            return
        self._retry_at = self._now() + RETRY_INTERVAL_S
        member = Member(ID=self._member_id, peerURLs=self._urls)
        driver.enqueue(Kind.MEMBER_UPDATE, member.SerializeToString(), self._on_outcome)

    def _on_outcome(self, outcome: Outcome) -> None:
        # The update can fail for a while if several members have moved, and another member still has these URLs.
        if isinstance(outcome, Exception):
            log.warn(
                "cannot update this member's peer URLs in the cluster yet",
                urls=self._urls,
                error=str(outcome),
            )
            return
        log.info("updated this member's peer URLs in the cluster", urls=self._urls)
        self._store_urls()

    def _read(self) -> list[str] | None:
        try:
            with open(self._path, encoding="utf-8") as file:
                return file.read().split()
        except FileNotFoundError:
            return None

    def _store_urls(self) -> None:
        """Marks the update as done, and saves the URLs in a thread for comparison at the next start."""
        self._is_up_to_date = True
        asyncio.get_running_loop().run_in_executor(None, call_or_fail, self._write)

    def _write(self) -> None:
        write_file(self._path, ("\n".join(self._urls) + "\n").encode())
