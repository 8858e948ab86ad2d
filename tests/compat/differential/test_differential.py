"""kvstore and etcd respond alike to generated calls. `python -m tests.compat.differential` runs many more."""

import pytest

from kvstore.member.api.access import REQUESTS
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission, UserAddOptions
from tests.compat.differential.compare import find_difference, running_servers
from tests.compat.differential.programs import Programs
from tests.compat.differential.strategies import SETUP, Call
from tests.support.depth import scaled

CALLS, COMMANDS = scaled(1_000), scaled(100)


@pytest.fixture(scope="module")
def servers():
    with running_servers() as server_pair:
        yield server_pair


@pytest.fixture
def pair(servers):
    """Resets both servers, because an earlier test may have left an alarm raised or authentication enabled."""
    servers.clear()
    return servers


@pytest.mark.slow
def test_generated_calls_are_answered_as_etcd_answers_them(pair):
    seed = 1
    while pair.calls.total() < CALLS:
        assert find_difference(pair, seed) == ""
        seed += 1
    assert len(pair.calls) > 20 and len(pair.codes) >= 8, (pair.calls, pair.codes)


@pytest.mark.deep
def test_generated_commands_print_the_same_with_kvctl_as_with_etcdctl(pair):
    programs, seed = Programs(pair), 1
    while programs.ran.total() < COMMANDS:
        assert programs.find_difference(seed) == ""
        seed += 1


def create(**fields):
    return pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k", **fields))


def cancel(watch_id):
    return pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id))


@pytest.mark.parametrize(
    "requests",
    [
        [create(watch_id=5), create(watch_id=5)],
        [create(), cancel(9), cancel(0)],  # canceling the unknown watch 9 gets no response
    ],
)
def test_several_requests_on_a_stream_of_watches(pair, requests):
    results = []
    for server in pair.servers:
        stream = server.calls.stream("Watch/Watch", *requests)
        replies = [next(stream.responses) for _ in range(2)]
        results.append(
            [(reply.watch_id, reply.created, reply.canceled, reply.cancel_reason) for reply in replies]
        )
        stream.close()
    assert results[0] == results[1]


@pytest.mark.slow
@pytest.mark.parametrize("ttl", [-3, 0, 1])
def test_shortest_leases(pair, ttl):
    ours, theirs = (
        server.calls("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=ttl)).TTL for server in pair.servers
    )
    assert ours == theirs


def call_as(user, path, **fields):
    return Call(path, REQUESTS[f"/etcdserverpb.{path}"](**fields), user=user)


DIFFERENT = [
    (
        call_as("u", "KV/Txn", success=[pb.RequestOp(request_put=pb.PutRequest(key=b"c", lease=7))]),
        # the user may not write another key of the lease
        ("PERMISSION_DENIED", "etcdserver: permission denied"),
    ),
    (
        call_as("", "Auth/Authenticate", name="certified", password="given"),
        ("INVALID_ARGUMENT", "etcdserver: authentication failed, invalid user ID or password"),
    ),
    (
        call_as("root", "Auth/RoleGrantPermission", name="r", perm=Permission(key=b"z", range_end=b"y")),
        ("INVALID_ARGUMENT", "etcdserver: invalid auth management"),
    ),
    (
        call_as("root", "Maintenance/Downgrade", version="3.4"),
        # kvstore has no valid downgrade target
        ("INVALID_ARGUMENT", "etcdserver: invalid downgrade target version"),
    ),
]
"""Calls that etcd 3.5.1 wrongly permits or handles oddly, with kvstore's response. tests/unit/api/test_access.py covers
the methods that etcd lets any user call (CVE-2026-33413, CVE-2026-33343, CVE-2023-32082)."""


@pytest.mark.slow
def test_calls_that_are_answered_differently(pair):
    user_without_password = {
        "name": "certified",
        "password": "given",
        "options": UserAddOptions(no_password=True),
    }
    permission = Permission(permType=Permission.READWRITE, key=b"c", range_end=b"e")
    pair.run(
        [
            call_as("", "Lease/LeaseGrant", ID=7, TTL=5000),
            call_as("", "KV/Put", key=b"z", lease=7),
            *SETUP,
            call_as("root", "Auth/RoleGrantPermission", name="r", perm=permission),
            call_as("root", "Auth/UserAdd", **user_without_password),
        ]
    )
    ours, theirs = pair.servers
    for call, expected in DIFFERENT:
        assert ours.ask(call) == expected, call
    call, expected = DIFFERENT[0]
    assert theirs.ask(call) != expected, "the reference is not the release the list was made for"
