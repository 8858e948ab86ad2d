"""Compares /metrics with etcd's. Every metric except Go's must exist with the same type and labels, and the values must
reflect the requests."""

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.http import fetch
from tests.support.metrics import scrape
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

# etcd's alerting rules (contrib/mixin) and dashboard (op-guide/grafana.json) use these metrics, but a single member of
# the reference etcd release does not export them. The dictionary maps label names to the metrics that have exactly
# those labels.
DASHBOARD_METRICS = {
    "": "etcd_debugging_mvcc_db_total_size_in_bytes",
    "type name": "etcd_server_healthcheck",
    "type name status": "etcd_server_healthchecks_total",
    "success le": "etcd_server_range_duration_seconds_bucket",
    "type success le": "etcd_server_request_duration_seconds_bucket",
    "name stage": "etcd_server_feature_enabled",
    "server_id alarm_type": "etcd_debugging_server_alarms",
    "le": """
        etcd_disk_wal_write_duration_seconds_bucket
        etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds_bucket
        etcd_debugging_server_watch_send_loop_control_stream_duration_seconds_bucket""",
    "To": """
        etcd_network_peer_sent_bytes_total etcd_network_peer_sent_failures_total
        etcd_network_snapshot_send_success etcd_network_snapshot_send_failures
        etcd_network_snapshot_send_inflights_total""",
    "From": """
        etcd_network_peer_received_bytes_total etcd_network_peer_received_failures_total
        etcd_network_snapshot_receive_success etcd_network_snapshot_receive_failures
        etcd_network_snapshot_receive_inflights_total""",
    "To le": """
        etcd_network_peer_round_trip_time_seconds_bucket
        etcd_network_snapshot_send_total_duration_seconds_bucket""",
    "Local Remote": """
        etcd_network_active_peers etcd_network_known_peers etcd_network_disconnected_peers_total""",
    "From le": "etcd_network_snapshot_receive_total_duration_seconds_bucket",
}
# These metrics are declared, but have no samples until the first failure.
METRICS_WITHOUT_SAMPLES = (
    "etcd_server_learner_promote_failures",
    "etcd_network_server_stream_failures_total",
)


@pytest.fixture(scope="module")
def ours():
    """Yields three kvstore members that record the latency of every RPC."""
    with running_cluster("kvstore", size=3, flags=["--metrics", "extensive", *QUICK_ELECTIONS]) as cluster:
        yield cluster


def exercise(cluster):
    """Sends a few requests, so that metrics with labels have samples. Returns the first member's metrics."""
    (member, *_) = cluster.members
    member.calls.put(b"a")
    member.calls.range(b"a")
    member.calls.delete(b"a")
    return scrape(member.endpoint)


@pytest.mark.deep
def test_every_metric_of_etcd_exists(ours):
    our_metrics = exercise(ours)
    with running_cluster("etcd", flags=["--metrics", "extensive", *QUICK_ELECTIONS]) as reference:
        etcd_metrics = exercise(reference)
    etcd_types = {name: kind for name, kind in etcd_metrics.types.items() if not name.startswith("go_")}
    assert len(etcd_types) > 90, "the scrape of etcd is incomplete"
    assert {name: our_metrics.types.get(name) for name in etcd_types} == etcd_types
    labels = {name: sets for name, sets in etcd_metrics.labels.items() if not name.startswith("go_")}
    assert {name: our_metrics.labels.get(name) for name in labels} == labels
    for name, kind in etcd_types.items():
        if kind == "histogram":
            their_bounds = {
                sample_labels["le"] for sample_labels, _ in etcd_metrics.samples(f"{name}_bucket")
            }
            assert their_bounds <= {
                sample_labels["le"] for sample_labels, _ in our_metrics.samples(f"{name}_bucket")
            }, name


def test_metrics_of_etcds_alerts_and_dashboards_exist(ours):
    for probe in ("readyz", "livez"):
        assert fetch(f"http://{ours.endpoints[0]}/{probe}")[0] == 200
    our_metrics = exercise(ours)
    for labels, names in DASHBOARD_METRICS.items():
        for name in names.split():
            assert our_metrics.labels.get(name) == {frozenset(labels.split())}, name
    assert our_metrics.types.keys() >= set(METRICS_WITHOUT_SAMPLES)
    assert our_metrics.value("etcd_server_healthcheck", type="readyz", name="linearizable_read") == 1
    assert our_metrics.value("etcd_server_healthchecks_total", type="livez", status="success") >= 1


def test_metrics_change_with_requests(ours):
    (member, *_) = ours.members
    endpoint, calls = member.endpoint, member.calls
    before = scrape(endpoint)
    for number in range(5):
        calls.put(b"moves/%d" % number)
    lease = calls("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60))
    calls.put(b"moves/leased", lease=lease.ID)
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"moves/", range_end=b"moves0"))
    watch = calls.stream("Watch/Watch", create)
    assert next(watch.responses).created
    calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease.ID))
    assert len(next(watch.responses).events) == 1
    with pytest.raises(grpc.RpcError):
        calls.put(b"")
    for number in range(32):  # the latency of point reads is sampled
        calls.range(b"moves/%d" % number)
    during_watch = scrape(endpoint)
    assert during_watch.value("etcd_debugging_mvcc_watcher_total") == 1
    assert during_watch.value("etcd_debugging_mvcc_watch_stream_total") == 1
    assert during_watch.value("etcd_debugging_mvcc_slow_watcher_total") == 0
    watch.close()
    revision = int(during_watch.value("etcd_debugging_mvcc_current_revision"))
    calls.compact(revision)
    after = scrape(endpoint)

    def assert_increase(name, by, **labels):
        def value(metrics):
            return sum(
                v for sample_labels, v in metrics.samples(name) if labels.items() <= sample_labels.items()
            )

        assert value(after) - value(before) == by, (name, labels)

    assert_increase("etcd_mvcc_put_total", 6)
    assert_increase("etcd_debugging_mvcc_keys_total", 5)
    assert_increase("etcd_debugging_mvcc_total_put_size_in_bytes", 5 * 7 + 12)
    assert_increase("etcd_debugging_lease_granted_total", 1)
    assert_increase("etcd_debugging_lease_revoked_total", 1)
    assert_increase("etcd_debugging_mvcc_events_total", 1)
    assert_increase("etcd_mvcc_range_total", 32)
    assert_increase("etcd_server_apply_duration_seconds_count", 6, op="Put", success="true")
    assert_increase("etcd_server_apply_duration_seconds_count", 1, op="LeaseGrant", success="true")
    assert_increase("etcd_server_range_duration_seconds_count", 32)
    assert_increase("grpc_server_started_total", 7, grpc_method="Put", grpc_service="etcdserverpb.KV")
    assert_increase("grpc_server_handled_total", 6, grpc_method="Put", grpc_code="OK")
    assert_increase("grpc_server_handled_total", 1, grpc_method="Put", grpc_code="InvalidArgument")
    assert_increase("grpc_server_handling_seconds_count", 7, grpc_method="Put")
    assert_increase("etcd_server_request_duration_seconds_count", 6, type="put", success="true")
    assert_increase("grpc_server_msg_sent_total", 2, grpc_method="Watch", grpc_service="etcdserverpb.Watch")
    assert_increase(
        "grpc_server_msg_received_total", 1, grpc_method="Watch", grpc_service="etcdserverpb.Watch"
    )
    assert_increase(
        "etcd_server_client_requests_total", 7 + 2 + 32 + 1, type="unary", client_api_version="3.5"
    )
    assert after.value("etcd_debugging_mvcc_compact_revision") == revision
    for name in ("etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_wal_write_bytes_total"):
        assert after.value(name) > before.value(name)
    for direction in ("sent", "received"):
        name = f"etcd_network_client_grpc_{direction}_bytes_total"
        assert after.value(name) > before.value(name)
    assert wait_for(lambda: scrape(endpoint).value("etcd_debugging_mvcc_watcher_total") == 0)


def test_alarms_and_feature_gates_are_labelled_by_name(ours):
    (member, *_) = ours.members
    endpoint, calls = member.endpoint, member.calls
    (member_id,) = (labels["server_id"] for labels, _ in scrape(endpoint).samples("etcd_server_id"))
    alarm_labels = {"server_id": member_id, "alarm_type": "CORRUPT"}
    for action in (pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE):
        alarm = pb.AlarmRequest(action=action, memberID=int(member_id, 16), alarm=pb.AlarmType.CORRUPT)
        calls("Maintenance/Alarm", alarm)
        is_raised = action == pb.AlarmRequest.ACTIVATE
        assert scrape(endpoint).value("etcd_debugging_server_alarms", **alarm_labels) == is_raised
    assert (
        scrape(endpoint).value("etcd_server_feature_enabled", name="InitialCorruptCheck", stage="ALPHA") == 0
    )


def test_leader_changes_are_counted(ours):
    scrapes = {member.endpoint: scrape(member.endpoint) for member in ours.members}
    (leader,) = [m for m in ours.members if scrapes[m.endpoint].value("etcd_server_is_leader")]
    follower = next(m for m in ours.members if m is not leader)
    before = scrapes[follower.endpoint]
    assert before.value("etcd_server_has_leader") == 1
    assert sum(value for _, value in before.samples("etcd_network_active_peers")) == 2
    assert wait_for(
        lambda: scrape(follower.endpoint).value("etcd_network_peer_round_trip_time_seconds_count") >= 1
    )
    leader.kill()
    try:
        follower.wait_ready()
        after = scrape(follower.endpoint)
        name = "etcd_server_leader_changes_seen_total"
        assert after.value(name) > before.value(name)
        assert wait_for(
            lambda: sum(v for _, v in scrape(follower.endpoint).samples("etcd_network_active_peers")) == 1
        )
    finally:
        leader.revive()
        ours.wait_ready()


def test_the_metrics_listener_does_not_serve_the_api():
    listener = f"127.0.0.1:{free_ports(1)[0]}"
    with running_cluster("kvstore", flags=["--listen-metrics-urls", f"http://{listener}"]):
        assert scrape(listener).value("etcd_server_has_leader") == 1
        assert fetch(f"http://{listener}/health") == (200, '{"health":"true","reason":""}')
        for path in ("version", "v3/kv/range"):
            assert fetch(f"http://{listener}/{path}")[0] == 404
