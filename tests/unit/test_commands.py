"""kvstore/member/commands.py: batches of commands round-trip, and a malformed batch is rejected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.commands import (
    BATCH,
    FEATURE_VERSION,
    READ_ONLY_VERSION,
    REQUIRED_VERSIONS,
    BatchHeader,
    Kind,
    MalformedBatch,
    decode_commands,
    decode_header,
    encode_batch,
)
from kvstore.member.state.encoding.large_records import SPLIT_VERSION
from kvstore.member.state.encoding.long_keys import TREE_VERSION
from kvstore.pb import internal_pb2 as internal
from kvstore.pb import quota_pb2 as quota
from kvstore.pb import readiness_pb2 as readiness
from kvstore.pb.etcdserverpb_pb2 import AlarmType

COMMANDS = st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=200)), max_size=20)


@given(COMMANDS, st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1))
def test_round_trip(commands, origin, incarnation, sequence):
    data = encode_batch(commands, origin=origin, incarnation=incarnation, sequence=sequence)
    assert decode_header(data) == BatchHeader(origin, incarnation, sequence, len(commands))
    assert list(decode_commands(data)) == commands


@given(COMMANDS.filter(bool), st.data())
def test_a_truncated_batch_is_malformed(commands, data):
    encoded = encode_batch(commands, origin=1, incarnation=1, sequence=1)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(MalformedBatch):
        list(decode_commands(encoded[:cut]))


def test_bytes_after_the_last_command_are_malformed():
    encoded = encode_batch([(1, b"x")], origin=1, incarnation=1, sequence=1)
    with pytest.raises(MalformedBatch, match="1 bytes follow"):
        list(decode_commands(encoded + b"\0"))


def test_the_header_layout_is_fixed():
    """Logs on disk contain this header, so changing these bytes changes the data format."""
    data = encode_batch([(1, b"ab")], origin=2, incarnation=3, sequence=4)
    assert data.hex() == "0000000000000002000000000000000300000000000000040000000101000000026162"
    assert BATCH.size == 28


# The contents of the log, by the feature version that introduced them. Version 0 predates feature versions.
KINDS = {
    0: "PUT DELETE_RANGE TXN COMPACT LEASE_GRANT LEASE_REVOKE LEASE_EXPIRE MEMBER_PUBLISH ALARM MEMBER_UPDATE"
    " AUTHORIZED TOKEN_GRANT AUTH_ENABLE AUTH_DISABLE USER_ADD USER_DELETE USER_CHANGE_PASSWORD USER_GRANT_ROLE "
    "USER_REVOKE_ROLE ROLE_ADD ROLE_DELETE ROLE_GRANT_PERMISSION ROLE_REVOKE_PERMISSION ANNOUNCE ANNOUNCE_END",
    1: "LEASE_CHECKPOINT QUOTA_SET QUOTA_REMOVE",
    4: "LOGGED_BY_ETCD",
    5: "AUTHORS",
    8: "ANNOUNCE_FENCE ANNOUNCE_TTL",
}
FIELDS = {
    0: {
        # `sessions` was introduced together with Announce, the only command that creates sessions.
        internal.LeaseExpire: "leader term IDs sessions",
        internal.MemberRecord: "member data_id promote replaces",
        internal.ConfigContext: "added",
        internal.AuthorizedCommand: "user revision member kind payload",
        internal.TokenGrant: "user revision letters",
        internal.Announce: "lease_id ttl_ms session key value",
        internal.AnnounceEnd: "lease_id session grace_ms",
    },
    1: {
        internal.MemberRecord: "level",  # publishes the feature version; an older member ignores it
        internal.Announce: "take_over",
        internal.LeaseCheckpoint: "term IDs remaining_ms grant_indexes",
        quota.QuotaSetRequest: "prefix bytes_max keys_max qps_max",
        quota.QuotaRemoveRequest: "prefix",
    },
    2: {
        internal.LeaseExpire: "grant_indexes",
        internal.MemberRecord: "voter",  # affects only the member list; an older member ignores it
    },
    3: {internal.MemberRecord: "read_only"},  # an older leader would promote the member on request
    5: {internal.Authors: "at_ms authors counts", internal.Author: "user address certificate call"},
    8: {readiness.FenceRequest: "key lease_id stream_number"},
}
ALARMS = {0: "NONE NOSPACE CORRUPT", 5: "READONLY", 6: "CUTOVER"}


def test_new_commands_need_a_new_feature_version():
    """A new command kind needs a new feature version, and so does a new field that changes a command's effect: an
    older member would apply the entry differently from the others. Raise FEATURE_VERSION, require that version where
    the command is proposed, and only then add the kind or field to the tables above."""
    versions = {Kind[name]: version for version, names in KINDS.items() for name in names.split()}
    assert versions == {kind: REQUIRED_VERSIONS.get(kind, 0) for kind in Kind}
    assert max(*KINDS, *FIELDS, *ALARMS, SPLIT_VERSION, TREE_VERSION) == FEATURE_VERSION
    assert AlarmType.keys() == " ".join(ALARMS.values()).split()
    assert "read_only" in FIELDS[READ_ONLY_VERSION][internal.MemberRecord]
    listed_fields = {}
    for messages in FIELDS.values():
        for message, names in messages.items():
            listed_fields.setdefault(message.DESCRIPTOR.full_name, set()).update(names.split())
    message_types = {message for messages in FIELDS.values() for message in messages}
    assert listed_fields == {
        message.DESCRIPTOR.full_name: {field.name for field in message.DESCRIPTOR.fields}
        for message in message_types
    }
