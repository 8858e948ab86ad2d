"""Tests which quotas a user of the quota service can see, and which requests it rejects."""

from random import Random

import pytest

from kvstore.member.api.services.quota import QuotaService
from kvstore.member.commands import Kind
from kvstore.pb import quota_pb2 as pb
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.rpc import Status
from tests.unit.api.harness import ApiHarness, ask


@pytest.fixture
def api(tmp_path):
    api = ApiHarness(str(tmp_path), Random(1))
    auth = api.replica.machine.auth
    auth.enabled = False
    for prefix in (b"a", b"b/", b"z"):
        api.replica.do(Kind.QUOTA_SET, pb.QuotaSetRequest(prefix=prefix, keys_max=5))
    auth.enabled = True
    return api


def call(api, name, request, user="root"):
    return ask(QuotaService(api.context), f"/kvstore.v1.Quota/{name}", request, api.metadata(user))


def test_list_has_only_readable_prefixes(api):
    prefixes_by_user = {}
    for user in ("root", "reader", "writer"):
        rpc = call(api, "List", pb.QuotaListRequest(), user)
        prefixes_by_user[user] = [
            entry.prefix for entry in pb.QuotaListResponse.FromString(rpc.sent[0]).quotas
        ]
    assert prefixes_by_user == {"root": [b"a", b"b/", b"z"], "reader": [b"a", b"b/"], "writer": []}
    quota = pb.QuotaGetResponse.FromString(call(api, "Get", pb.QuotaGetRequest(prefix=b"a")).sent[0]).quota
    assert (quota.keys_max, quota.used_keys, quota.used_bytes) == (5, 1, 2)


def test_refusals(api):
    """Invalid requests are rejected, and so are Set and Remove while a member runs too old a version."""
    old_member = api.replica.machine.cluster.members[0xAB] = MemberRecord(member=Member(ID=0xAB), data_id=1)
    text = "kvstore: upgrade all members first: ab runs a version that does not know this"
    for name, request, ended in (
        ("Set", pb.QuotaSetRequest(prefix=b"c", keys_max=5), (Status.FAILED_PRECONDITION, text)),
        ("Remove", pb.QuotaRemoveRequest(prefix=b"a"), (Status.FAILED_PRECONDITION, text)),
        ("Get", pb.QuotaGetRequest(prefix=b"none"), (Status.NOT_FOUND, "kvstore: no quota on this prefix")),
    ):
        assert call(api, name, request).ended == ended
    code, text = call(api, "Set", pb.QuotaSetRequest(keys_max=1)).ended
    assert code == Status.INVALID_ARGUMENT and "a prefix of at least one byte" in text
    assert not api.proposed
    old_member.level = 1  # its feature version
    call(api, "Set", pb.QuotaSetRequest(prefix=b"c", keys_max=5))
    assert [kind for kind, _ in api.proposed] == [Kind.AUTHORIZED]
