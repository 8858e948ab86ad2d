"""Tests the verification of a takeover. The copy of etcd's data must equal etcd's database, and the result of every
later log entry must be certain, which means that all etcd releases would apply the entry in the same way.
"""

from random import Random

import pytest

from kvstore.backup.replay_etcd import translate
from kvstore.backup.verify_etcd import state, tail
from kvstore.etcd_db import schema
from kvstore.etcd_db.reader import Database
from kvstore.etcd_db.writer import write_database
from kvstore.member.snapshot.export_etcd import History, buckets
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission, Role, User
from kvstore.pb.etcdlog_pb2 import Entry, Request, RequestHeader
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.mvccpb_pb2 import KeyValue
from tests.support.depth import scaled
from tests.unit.backup.replayed_log import Log
from tests.unit.state.harness import open_machine, put


@pytest.fixture
def log(tmp_path):
    """User u may read and write the key a, and write the key b. Lease 7 has no keys, and lease 8 has the key z."""
    log = Log(open_machine(tmp_path))
    for name, role in (("root", "root"), ("u", "r")):
        log("auth_user_add", pb.AuthUserAddRequest(name=name, hashedPassword="aGFzaA=="))
        log("auth_role_add", pb.AuthRoleAddRequest(name=role))
        log("auth_user_grant_role", pb.AuthUserGrantRoleRequest(user=name, role=role))
    for kind, key in ((Permission.READWRITE, b"a"), (Permission.WRITE, b"b")):
        grant = pb.AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType=kind, key=key))
        log("auth_role_grant_permission", grant)
    for lease in (7, 8):
        log("lease_grant", pb.LeaseGrantRequest(ID=lease, TTL=60))
    log("put", pb.PutRequest(key=b"z", lease=8))
    yield log
    log.machine.abandon()


def exported_buckets(machine):
    """Returns the buckets that a snapshot of the state machine would contain, as {bucket: {key: value}}."""
    machine.flush()
    reader = machine.storage.reader
    return {name: dict(items) for name, items in buckets(reader, History(reader))}


def difference(machine, contents, folder):
    """Writes the buckets as an etcd database. Returns how the state machine differs from it, or ""."""
    with (folder / "etcd.db").open("wb") as file:
        write_database(file, [(name, sorted(items.items())) for name, items in sorted(contents.items())])
    with Database(str(folder / "etcd.db")) as database:
        return state.difference(machine, database)


def with_fields(kind, value, **fields):
    """Returns a serialized message of the type `kind` with these fields merged into it."""
    message = kind.FromString(value)
    message.MergeFrom(kind(**fields))
    return message.SerializeToString()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(5)))
def test_a_version_matters_exactly_if_a_client_can_read_it(log, tmp_path, seed):
    random, machine = Random(seed), log.machine
    for _ in range(40):
        key = b"k%d" % random.randrange(6)
        if random.random() < 0.3:
            log("delete_range", pb.DeleteRangeRequest(key=key, range_end=random.choice((b"", b"k4"))))
        else:
            log("put", pb.PutRequest(key=key, value=random.randbytes(random.choice((1, 5000)))))
    every_version = exported_buckets(machine)[schema.KEY]
    compact_revision = random.randint(2, machine.revision)
    log("compaction", pb.CompactionRequest(revision=compact_revision))
    contents = exported_buckets(machine)
    # The revision of a tombstone ends with "t". No client can read a tombstone at or below the compaction point.
    after_compaction = schema.encode_revision(compact_revision + 1, 0)
    readable = {
        revision: value
        for revision, value in contents[schema.KEY].items()
        if revision > after_compaction or not revision.endswith(b"t")
    }

    def difference_from(versions):
        return difference(machine, contents | {schema.KEY: versions}, tmp_path)

    for versions in (contents[schema.KEY], readable, every_version):  # etcd's compaction may be unfinished
        assert difference_from(versions) == ""
        for revision in random.sample(sorted(readable), min(4, len(readable))):
            assert difference_from(
                {entry_key: value for entry_key, value in versions.items() if entry_key != revision}
            )
            assert difference_from(versions | {revision: with_fields(KeyValue, versions[revision], lease=7)})
    for main in (2, compact_revision, machine.revision):
        extra = {schema.encode_revision(main, 99): KeyValue(key=b"extra").SerializeToString()}
        assert "'extra'" in difference_from(readable | extra)
    tombstone = {schema.encode_revision(compact_revision, 99) + b"t": KeyValue(key=b"z").SerializeToString()}
    assert "'z'" in difference_from(readable | tombstone)


def test_leases_alarms_metadata_and_auth_are_compared_too(log, tmp_path):
    contents = exported_buckets(log.machine)
    user, role = contents[schema.AUTH_USERS][b"u"], contents[schema.AUTH_ROLES][b"r"]
    for bucket, key, value, expected in (
        (schema.LEASE, schema.U64.pack(7), None, "lease 7"),
        (schema.LEASE, schema.U64.pack(7), Lease(ID=7, TTL=61).SerializeToString(), "lease 7"),
        (schema.ALARM, pb.AlarmMember(memberID=1, alarm="NOSPACE").SerializeToString(), b"", "alarms"),
        (schema.META, schema.SCHEDULED_COMPACT, schema.encode_revision(2, 0), "compacted"),
        (schema.AUTH, schema.AUTH_ENABLED, b"\1", "enabled"),
        (schema.AUTH, schema.AUTH_REVISION, schema.U64.pack(99), "auth revision"),
        (schema.AUTH_USERS, b"u", None, "user 'u' exists"),
        (schema.AUTH_USERS, b"u", with_fields(User, user, password=b"other"), "password of user 'u'"),
        (schema.AUTH_USERS, b"u", with_fields(User, user, roles=["root"]), "roles of user 'u'"),
        (schema.AUTH_ROLES, b"r", None, "role 'r' exists"),
        (
            schema.AUTH_ROLES,
            b"r",
            with_fields(Role, role, keyPermission=[{"key": b"c"}]),
            "permissions of role",
        ),
    ):
        items = {
            entry_key: entry_value
            for entry_key, entry_value in (contents[bucket] | {key: value}).items()
            if entry_value is not None
        }
        assert expected in difference(log.machine, contents | {bucket: items}, tmp_path)


def txn(*operations, user="u"):
    return "txn", pb.TxnRequest(success=operations), user


def nested(*operations):
    return pb.RequestOp(request_txn=pb.TxnRequest(failure=operations))


def first_uncertain_entry(log, requests):
    """Describes the first of these (name, message, user) requests whose result is uncertain, or returns "". The entries
    are numbered from 101."""
    entries = []
    for index, (name, message, user) in enumerate(requests, 101):
        header = RequestHeader(username=user, auth_revision=log.machine.auth.revision)
        request = Request(header=header, **{name: message.SerializeToString()})
        entries.append(translate(Entry(index=index, term=1, data=request.SerializeToString()), 2))
    return tail.first_uncertain_entry(log.machine, entries)


NO_SPACE = "alarm", pb.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"), ""
REVOKE = "auth_user_revoke_role", pb.AuthUserRevokeRoleRequest(name="u", role="r"), "root"
EMPTY_RANGE = pb.AuthRoleGrantPermissionRequest(name="r", perm=Permission(key=b"b", range_end=b"a"))
CERTAIN = {
    "a plain denial": [txn(put(b"z")), ("put", pb.PutRequest(key=b"a", lease=8), "u")],
    "a lock": [("lease_grant", pb.LeaseGrantRequest(ID=9, TTL=9), "u"), *[txn(put(b"a", lease=9))] * 2],
    "permitted": [txn(nested(put(b"a", prev_kv=True))), txn(nested(put(b"y", lease=8)), user="root")],
    "a plain transaction without space": [NO_SPACE, REVOKE, txn(put(b"a"))],
}
UNCERTAIN = {
    "a foreign lease": [txn(put(b"a", lease=8))],
    "a lease that became foreign": [
        ("put", pb.PutRequest(key=b"y", lease=7), "root"),
        txn(put(b"a", lease=7)),
    ],
    "prev_kv": [txn(put(b"b", prev_kv=True))],
    "a nested put": [txn(nested(put(b"z")))],
    "a revoked role": [REVOKE, txn(put(b"a", prev_kv=True))],
    "a nested put without space": [NO_SPACE, txn(nested(put(b"a")), user="root")],
    "an anonymous lease": [("lease_grant", pb.LeaseGrantRequest(ID=9, TTL=9), "")],
    "an empty range": [("auth_role_grant_permission", EMPTY_RANGE, "root")],
}


@pytest.mark.parametrize("name", [*CERTAIN, *UNCERTAIN])
def test_a_request_that_etcd_releases_treat_differently_is_reported_as_uncertain(log, name):
    log("auth_enable", pb.AuthEnableRequest())
    if name in CERTAIN:
        assert first_uncertain_entry(log, CERTAIN[name]) == ""
    else:
        assert f"log entry {100 + len(UNCERTAIN[name])}," in first_uncertain_entry(log, UNCERTAIN[name])


def test_permissions_matter_only_once_authentication_may_be_enabled(log):
    request = txn(nested(put(b"z")), user="")
    assert first_uncertain_entry(log, [request]) == ""
    assert first_uncertain_entry(log, [("auth_enable", pb.AuthEnableRequest(), ""), request])
