"""Reads the conditions of a managed cluster's hosts from this member's state, for /metrics and the console."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.member.state.encoding.key_ranges import prefix_range
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.certs_layout import revocations
from kvstore.shared.scheduler import Job
lazy from kvstore.hosts.conditions import conditions
lazy from kvstore.hosts.records import PRIVATE, Fleet

if TYPE_CHECKING:
    from kvstore.hosts.conditions import HostCondition

HOSTS: Final = b"/kvstore/hosts/"
"""The key prefix of kvstore/hosts/records.py, which the member of an unmanaged cluster does not import."""


class Hosts(NamedTuple):
    """The conditions of all hosts, and whether their settings name an archive."""

    conditions: Sequence[HostCondition]
    has_archive: bool


def read_hosts(machine: StateMachine) -> Job[Hosts | None]:
    """Returns the state of the hosts, or None unless the cluster is managed."""
    if machine.keyspace.current(HOSTS + b"cluster") is None:
        return None

    fleet, has_archive = Fleet(), False
    start, end = prefix_range(HOSTS)
    while True:
        keyspace = machine.keyspace  # replaced when a snapshot is installed
        with ReadView(keyspace, keyspace.revision) as view:
            page = view.page(start, end)
        for encoded in [bytes(pair) for pair in page.encoded_pairs]:
            kv = KeyValue.FromString(encoded)
            part = Fleet.parse([(kv.key, kv.value)])
            fleet.cluster = fleet.cluster or part.cluster
            fleet.hosts |= part.hosts
            fleet.statuses |= part.statuses
            has_archive |= f"{PRIVATE}archive" in part.values
            yield
        if page.next_key is None:
            return Hosts(conditions(fleet, revocations(machine.auth.roles)), has_archive)
        start = page.next_key
        yield
