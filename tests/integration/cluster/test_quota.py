"""Quotas on real members: all members agree on usage after failures, and each admits its part of the request rate."""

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
    """Returns the quota as this member reports it, after it has applied all acknowledged writes."""
    with Client(member.endpoint) as client:
        return client.quota("p/")


@pytest.mark.deep
def test_members_agree_after_a_crash_and_a_snapshot():
    """A killed member first catches up from the log. The second time, it misses so many writes that it needs a
    snapshot."""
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
            with pytest.raises(QuotaExceeded) as rejection:
                client.put("p/30", "")
            assert rejection.value.definite and rejection.value.code is Status.RESOURCE_EXHAUSTED
        for count in (60, 8000):
            third.kill()
            first.calls.put_all((b"p/%d" % (number % 30), b"x" * (number % 7)) for number in range(count))
            third.serve()
            (quota,) = {quota_at(member) for member in cluster.members}
        wait_for(lambda: third.has_logged("installed a snapshot"), "a snapshot")
        kvs = first.calls.range(b"p/", range_end=b"p0").kvs
        assert quota.used_keys == len(kvs) == 30
        assert quota.used_bytes == sum(len(kv.key) + len(kv.value) for kv in kvs)


@pytest.mark.slow
def test_request_limit_is_divided_among_members():
    with running_cluster(size=3) as cluster:
        member = cluster.members[1]
        quota_command = ["--endpoints", member.endpoint, "quota"]
        result = run_kvctl([*quota_command, "set", "p/", "--qps", "6"])
        assert result == (0, b"p/, bytes 0/-, keys 0/-, qps 6\n", b"")

        def try_read():
            """Sends one read. Returns the error message if the quota rejects it, and "" otherwise."""
            try:
                member.calls.range(b"p/1", serializable=True)
            except grpc.RpcError as problem:
                assert problem.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                return str(problem.details())
            return ""

        message = wait_for(try_read, "a refusal")
        assert message.startswith(
            'kvstore: quota on "p/" exceeded: 6 requests per second allowed, 2 of them at this'
        )
        for _ in range(20):
            member.calls.range(b"q", serializable=True)
        assert metric(member.endpoint, 'kvstore_quota_refusals_total{limit="qps",prefix="p/"}') >= 1
        assert metric(member.endpoint, 'kvstore_quota_limit{limit="qps",prefix="p/"}') == 6
        wait_for(lambda: run_kvctl([*quota_command, "remove", "p/"])[0] == 0, "removed")
        for _ in range(20):
            member.calls.range(b"p/1", serializable=True)
