"""The commands that a "permission denied" error suggests grant the permissions that the member requires."""

import re
import shlex
from random import Random

import pytest

from kvstore.client.errors import PermissionDenied
from kvstore.client.requests import key_range
from kvstore.client.rpc.permissions import DENIED, advise
from kvstore.member.state.auth.authorize import authorize
from kvstore.member.state.auth.store import Access
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Role


def advice(method, request):
    error = advise(PermissionDenied(DENIED), f"/service/{method}", request)
    assert error.message == DENIED and str(error).startswith(f"{DENIED}; ")
    return error.advice


def transaction(random):
    """Returns a random transaction."""

    def keys():
        key = "a" + "".join(random.choices("ab /'", k=random.randrange(4)))
        first, end = key_range(
            key, **random.choice([{}, {}, {"prefix": True}, {"from_key": True}, {"range_end": "b"}])
        )
        return {"key": first, "range_end": end}

    def operation():
        return random.choice(
            [
                {"request_range": keys()},
                {"request_put": {"key": keys()["key"], "prev_kv": random.random() < 0.3}},
                {"request_delete_range": {**keys(), "prev_kv": random.random() < 0.3}},
                {"request_txn": {"compare": [keys()]}},
            ]
        )

    return pb.TxnRequest(
        compare=[keys() for _ in range(random.randrange(2))],
        success=[operation() for _ in range(random.randrange(1, 4))],
        failure=[operation() for _ in range(random.randrange(2))],
    )


def test_the_advised_grants_authorize_the_transaction():
    for seed in range(500):
        request, role = transaction(Random(seed)), Role()
        for command in re.findall("`kvctl role grant-permission ROLE (.*?)`", advice("Txn", request)):
            kind, key, *rest = shlex.split(command)
            options = {"--prefix": {"prefix": True}, "--from-key": {"from_key": True}}
            first, end = key_range(key, **(options.get(rest[0], {"range_end": rest[0]}) if rest else {}))
            role.keyPermission.add(permType=kind.upper(), key=first, range_end=end)
        authorize(Access("user", ["role"], {"role": role}), None, request)


@pytest.mark.parametrize(
    ("method", "request_", "expected"),
    [
        ("Range", pb.RangeRequest(key=b"\0", range_end=b"\0"), "read permission on all keys"),
        ("Range", pb.RangeRequest(key=b"a\x1b\xff"), r"the key $'a\x1b\xff'"),
        ("Put", pb.PutRequest(key=b"a", lease=1), "the other keys of the lease"),
        ("Put", pb.PutRequest(key=b"/kvstore/routes/web/a/"), "--preset announcer=web`"),
        ("LeaseRevoke", pb.LeaseRevokeRequest(ID=1), "write permission on all keys of the lease"),
        ("MemberList", pb.MemberListRequest(), "must name a user"),
        ("UserList", pb.AuthUserListRequest(), "the role root"),
    ],
)
def test_advice(method, request_, expected):
    assert expected in advice(method, request_)


def test_a_proxys_own_denial_gets_no_advice():
    assert str(advise(PermissionDenied("HTTP 403"), "/service/Put", pb.PutRequest(key=b"a"))) == "HTTP 403"
