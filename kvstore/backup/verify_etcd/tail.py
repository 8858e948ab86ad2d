"""Checks the entries of etcd's log that etcd's database does not contain.

A killed etcd leaves such entries, and they include acknowledged writes. etcd records a request before it
accepts or rejects it, and never records the decision. For most requests, kvstore and all releases of etcd
decide alike. This module finds the other requests, so that kvstore never guesses their result. If it cannot
tell whether all releases agree on a request, it reports that request too.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from kvstore import errors
from kvstore.backup.replay_etcd import COMMANDS
from kvstore.member.commands import Kind, decode_commands
from kvstore.member.state.auth.authorize import authorize
from kvstore.member.state.auth.store import Access
from kvstore.member.state.machine import StateMachine
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import AuthorizedCommand
from raft import Entry, EntryKind

REMEDY = "start etcd, wait until it serves, stop it with SIGTERM so that it stores its whole log"
_CHANGES_AUTH = frozenset(kind for name, kind in COMMANDS.items() if name.startswith("auth_"))


def first_uncertain_entry(machine: StateMachine, entries: Iterable[Entry]) -> str:
    """Describes the first entry whose result depends on the release of etcd, or returns "" if there is none. `entries`
    are the translated entries that follow the machine's state. They are not applied."""
    tail = _Tail(machine)
    for entry in entries:
        if entry.kind != EntryKind.NORMAL or not entry.data:
            continue
        for kind, payload in decode_commands(entry.data):
            if kind == Kind.LOGGED_BY_ETCD and (
                what := tail.describe_if_uncertain(AuthorizedCommand.FromString(payload))
            ):
                return (
                    f"etcd stopped before it stored the result of log entry {entry.index}, {what}. Releases of etcd "
                    "differ in whether they apply such a request, so kvstore cannot verify its data"
                )
    return ""


class _Tail:
    """Tracks what the entries so far may have changed in the state that etcd's decisions depend on."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._may_authenticate = machine.auth.enabled
        self._may_lack_space = any(alarm.alarm == pb.AlarmType.NOSPACE for alarm in machine.alarms)
        self._auth_may_differ = False
        # The keys that the entries may have attached to each lease.
        self._attached: defaultdict[int, set[bytes]] = defaultdict(set)

    def describe_if_uncertain(self, command: AuthorizedCommand) -> str:
        """Describes the next command if its result is uncertain, and otherwise returns ""."""
        kind, payload = command.kind, command.payload
        if kind == Kind.TXN:
            return self._describe_txn_if_uncertain(command, pb.TxnRequest.FromString(payload))
        if kind == Kind.PUT:
            self._attach([pb.PutRequest.FromString(payload)])
        elif kind == Kind.ALARM:
            self._may_lack_space |= pb.AlarmRequest.FromString(payload).action == pb.AlarmRequest.ACTIVATE
        elif kind == Kind.LEASE_GRANT and self._may_authenticate and self._access(command) is None:
            return "a lease grant whose user may not have been authenticated"
        elif kind in _CHANGES_AUTH:
            self._auth_may_differ = True
            self._may_authenticate |= kind == Kind.AUTH_ENABLE
            if kind == Kind.ROLE_GRANT_PERMISSION:
                perm = pb.AuthRoleGrantPermissionRequest.FromString(payload).perm
                if not perm.key or (perm.range_end not in (b"", b"\0") and perm.range_end <= perm.key):
                    return "a grant of a permission on an empty range"
        return ""

    def _describe_txn_if_uncertain(self, command: AuthorizedCommand, request: pb.TxnRequest) -> str:
        puts = list(_puts_of(request))
        is_nested = any(op.HasField("request_txn") for op in (*request.success, *request.failure))
        if is_nested and puts and self._may_lack_space:
            return "a nested transaction while the quota was exceeded"
        # Every release checks the keys of plain operations. Only some check nested operations, leases and prev_kv.
        has_more_to_check = is_nested or any(put.lease or put.prev_kv for put in puts)
        if has_more_to_check and self._may_authenticate and not self._is_permitted(command, request, puts):
            return f"a transaction that user {command.user!r} may not have been permitted to make"
        self._attach(puts)
        return ""

    def _is_permitted(
        self, command: AuthorizedCommand, request: pb.TxnRequest, puts: list[pb.PutRequest]
    ) -> bool:
        """Returns whether kvstore's own rules, which are as strict as those of any etcd, permit the transaction."""
        if (access := self._access(command)) is None:
            return False
        try:
            authorize(access, self._machine.lessor, request)
        except errors.PermissionDenied:
            return False
        leases = {put.lease for put in puts if put.lease}
        return access.is_root or all(
            access.may_write(key) for lease in leases for key in self._attached[lease]
        )

    def _access(self, command: AuthorizedCommand) -> Access | None:
        """Returns the permissions of the command's user, or None if they are not known."""
        auth = self._machine.auth
        return (
            None if self._auth_may_differ or command.revision < auth.revision else auth.access(command.user)
        )

    def _attach(self, puts: Iterable[pb.PutRequest]) -> None:
        for put in puts:
            if put.lease:
                self._attached[put.lease].add(put.key)


def _puts_of(request: pb.TxnRequest) -> Iterator[pb.PutRequest]:
    """Yields the puts of both branches, at every depth."""
    for operation in (*request.success, *request.failure):
        if operation.HasField("request_put"):
            yield operation.request_put
        elif operation.HasField("request_txn"):
            yield from _puts_of(operation.request_txn)
