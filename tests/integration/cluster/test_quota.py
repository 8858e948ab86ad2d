"""Quotas on real members: they agree on use whatever happens to them, and each lets through its share of requests."""

import grpc
import pytest

from kvstore.client.errors import InvalidRequest, QuotaExceeded, QuotaNotFound
from kvstore.client.sync import Client
from kvstore.rpc import Status
from tests.integration.cluster.short_log import shorten_log
from tests.support.http import metric
from tests.support.programs import run_kvctl
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.waiting import wait_for


def quota_at(member):
    """The quota as this member knows it, after it has applied all acknowledged writes."""
    with Client(member.endpoint) as client:
        return client.quota("p/")


def test_members_agree_after_a_crash_and_a_snapshot():
    """One is killed and starts again from its own disk; then it is away for longer than the log is kept."""
    flags = ["--snapshot-count=50", *QUICK_ELECTIONS]
    with running_cluster(size=3, flags=flags, prepare=shorten_log) as cluster:
        first, _, third = cluster.members
        with Client(first.endpoint) as client:
            assert client.quota_set("p/", keys_max=30).used_keys == 0
            with pytest.raises(InvalidRequest):
                client.quota_set("p/", keys_max=0)
            with pytest.raises(QuotaNotFound):
                client.quota("q")
            first.calls.put_all((b"p/%d" % number, b"") for number in range(30))
            with pytest.raises(QuotaExceeded) as refused:
                client.put("p/30", "")
            assert refused.value.definite and refused.value.code is Status.RESOURCE_EXHAUSTED
        for count in (60, 8000):
            third.kill()
            first.calls.put_all((b"p/%d" % (number % 30), b"x" * (number % 7)) for number in range(count))
            third.serve()
            (known,) = {quota_at(member) for member in cluster.members}
        wait_for(lambda: third.has_logged("installed a snapshot"), "a snapshot")
        listed = first.calls.range(b"p/", range_end=b"p0").kvs
        assert known.used_keys == len(listed) == 30
        assert known.used_bytes == sum(len(kv.key) + len(kv.value) for kv in listed)


def test_request_limit_is_divided_among_members():
    with running_cluster(size=3) as cluster:
        member = cluster.members[1]
        where = ["--endpoints", member.endpoint, "quota"]
        limited = run_kvctl([*where, "set", "p/", "--qps", "6"])
        assert limited == (0, b"p/, bytes 0/-, keys 0/-, qps 6\n", b"")

        def refusal():
            """Asks for more than two a second until it is told so."""
            try:
                member.calls.range(b"p/1", serializable=True)
            except grpc.RpcError as problem:
                assert problem.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                return str(problem.details())
            return ""

        told = wait_for(refusal, "a refusal")
        assert told.startswith(
            'kvstore: quota on "p/" exceeded: 6 requests per second allowed, 2 of them at this'
        )
        for _ in range(20):
            member.calls.range(b"q", serializable=True)
        assert metric(member.endpoint, 'kvstore_quota_refusals_total{limit="qps",prefix="p/"}') >= 1
        assert metric(member.endpoint, 'kvstore_quota_limit{limit="qps",prefix="p/"}') == 6
        wait_for(lambda: run_kvctl([*where, "remove", "p/"])[0] == 0, "removed")
        for _ in range(20):
            member.calls.range(b"p/1", serializable=True)
