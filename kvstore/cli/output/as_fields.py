"""-w fields: prints one `"Name" : value` pair per line."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from google.protobuf.message import Message

from kvstore.cli import output
from kvstore.cli.output import EndpointHash, EndpointHealth, EndpointStatus
from kvstore.cli.text import format_duration, quote
from kvstore.pb.quota_pb2 import PrefixQuota

FIELDS = {
    "ResponseHeader": "cluster_id member_id revision raft_term",
    "KeyValue": "key create_revision mod_revision version value lease",
    "RangeResponse": "header kvs more count",
    "PutResponse": "header prev_kv",
    "DeleteRangeResponse": "header deleted prev_kvs",
    "TxnResponse": "header succeeded responses",
    "ResponseOp": "response_put response_range response_delete_range response_txn",
    "WatchResponse": "header events",
    "Event": "type prev_kv kv",
    "LeaseGrantResponse": "header ID TTL",
    "LeaseKeepAliveResponse": "header ID TTL",
    "LeaseTimeToLiveResponse": "header ID TTL grantedTTL keys",
    "LeaseLeasesResponse": "header leases",
    "LeaseStatus": "ID",
    "MemberListResponse": "header members",
    "Member": "ID name peerURLs clientURLs isLearner",
    "StatusResponse": "header version dbSize leader isLearner raftIndex raftTerm raftAppliedIndex",
    "AlarmResponse": "header alarms",
    "AlarmMember": "memberID alarm",
    "AuthRoleGetResponse": "header perm",
    "Permission": "permType key range_end",
    "PrefixQuota": "prefix bytes_max keys_max qps_max used_bytes used_keys",
}
"""The fields that etcdctl prints for each message type, in its order. For other types it prints only the header."""
NAMES = {
    "cluster_id": "ClusterID",
    "member_id": "MemberID",
    "keys": "Key",
    "peerURLs": "PeerURL",
    "clientURLs": "ClientURL",
    "dbSize": "DBSize",
    "alarm": "AlarmType",
    "qps_max": "QPSMax",
}
"""The printed names that differ from the field's name in Go."""
SPACED = ("Member", "AlarmMember", "PrefixQuota")  # an empty line follows


class Printer(output.Printer):
    """Prints the format `fields`. --hex has no effect, because strings are quoted."""

    def message(self, response: Any) -> bytes:
        return _bytes(_lines(response))

    def endpoint_status(self, found: Sequence[EndpointStatus]) -> bytes:
        lines = []
        for each in found:
            errors = f'"Errors" : [{" ".join(each.response.errors)}]'
            lines += [*_lines(each.response), errors, _line("Endpoint", each.endpoint), ""]
        return _bytes(lines)

    def endpoint_health(self, found: Sequence[EndpointHealth]) -> bytes:
        lines = []
        for each in found:
            lines += [_line("Endpoint", each.endpoint), _line("Health", each.healthy)]
            lines += [f'"Took" : {format_duration(each.took_s)}', f'"Error" : {each.error}', ""]
        return _bytes(lines)

    def endpoint_hashkv(self, found: Sequence[EndpointHash]) -> bytes:
        lines = []
        for each in found:
            lines += [*_lines(each.response), _line("Endpoint", each.endpoint)]
            lines += [_line("Hash", each.response.hash), ""]
        return _bytes(lines)

    def quotas(self, response: Any, quotas: Sequence[PrefixQuota]) -> bytes:
        return _bytes([*_lines(response.header), *(line for each in quotas for line in _lines(each))])

    def names(self, response: Any, names: Sequence[str]) -> bytes:
        listed = "".join(f" {quote(name)}" for name in names)
        return _bytes([*_lines(response.header), f'"Roles" :{listed}'])


def _lines(message: Message, prefix: str = "") -> Iterator[str]:
    """Yields the lines of a message. `prefix` is prepended to each field name."""
    kind = message.DESCRIPTOR.name
    for name in FIELDS.get(kind, "header").split():
        field, value = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
        for each in value if field.is_repeated else [value]:
            if field.enum_type is not None:
                blank = " " * (name == "permType")  # as etcdctl has it
                yield f'"{_title(name)}" : {blank}{field.enum_type.values_by_number[each].name}'
            elif field.message_type is None:
                yield _line(prefix + _title(name), each)
            elif field.is_repeated or name == "header" or message.HasField(name):
                yield from _lines(each, "Prev" if name.startswith("prev_") else "")
    if kind in SPACED:
        yield ""


def _title(name: str) -> str:
    return NAMES.get(name) or "".join(word[0].upper() + word[1:] for word in name.split("_"))


def _line(name: str, value: int | str | bytes) -> str:
    """Returns one line, with the value formatted as Go prints it."""
    return f'"{name}" : {str(value).lower() if isinstance(value, int) else quote(value)}'


def _bytes(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode()
