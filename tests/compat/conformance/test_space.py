"""A real member that exceeds its quota raises the NOSPACE alarm, still serves reads and deletions, and recovers once
space is freed."""

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.http import fetch
from tools.launcher.calls import Calls
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.waiting import wait_for

QUOTA = 4 << 20
NO_SPACE = "etcdserver: mvcc: database space exceeded"


def exhausted_message(call):
    with pytest.raises(grpc.RpcError) as raised:
        call()
    assert raised.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    return str(raised.value.details())


@pytest.mark.slow
def test_space_alarm_is_raised_and_disarmed():
    flags = ["--quota-backend-bytes", str(QUOTA), *QUICK_ELECTIONS]
    with running_cluster("kvstore", flags=flags) as cluster:
        endpoint = cluster.endpoints[0]
        calls = Calls(endpoint)
        granted_lease = calls("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60))
        with pytest.raises(grpc.RpcError) as raised:
            for number in range(200):
                calls.put(b"fill/%d" % number, bytes(100_000))
        assert raised.value.details() == NO_SPACE

        def alarms():
            return list(calls("Maintenance/Alarm", pb.AlarmRequest()).alarms)

        wait_for(lambda: [alarm.alarm for alarm in alarms()] == [pb.AlarmType.NOSPACE])
        assert exhausted_message(lambda: calls.put(b"small", b"x")) == NO_SPACE
        lease = pb.LeaseGrantRequest(TTL=60)
        assert exhausted_message(lambda: calls("Lease/LeaseGrant", lease)) == NO_SPACE
        assert fetch(f"http://{endpoint}/health")[0] == 503
        assert calls.range(b"fill/0").count == 1
        calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=granted_lease.ID))
        calls("Maintenance/Defragment", pb.DefragmentRequest())
        deletion = calls.delete(b"fill/", b"fill0")
        assert deletion.deleted > 10
        calls.compact(deletion.header.revision)
        wait_for(lambda: not alarms(), "the alarm clears automatically")
        calls.put(b"small", b"x")
        status = calls("Maintenance/Status", pb.StatusRequest())
        assert status.dbSizeInUse < QUOTA // 2 < status.dbSize
        assert (status.dbSizeQuota, list(status.errors)) == (QUOTA, [])
        calls.close()
