"""Numbers of announced instances in /metrics."""

from kvstore.catalog.instance import Instance, State, drain_key, encode
from kvstore.member.metrics.instances import InstanceCounts
from kvstore.pb.mvccpb_pb2 import KeyValue

WEB = [Instance("web", f"w{number}", f"10.0.0.{number}:80") for number in (1, 2, 3)]


def stored(*pairs, revision=5):
    return {
        key: KeyValue(key=key, value=value, mod_revision=revision).SerializeToString() for key, value in pairs
    }


def test_counts_by_service_and_state():
    counts = InstanceCounts()
    ready = stored(*((instance.key, encode(instance)) for instance in WEB))
    assert counts.count(ready, {}, 0) == {("web", "ready"): 3}
    failed = Instance("web", "w1", "10.0.0.1:80", state=State.FAILED)
    drained = stored((failed.key, encode(failed)), (drain_key(WEB[1].key), b"{}"), revision=6)
    assert counts.count(ready | drained, {}, 0) == {
        ("web", "failed"): 1,
        ("web", "draining"): 1,
        ("web", "ready"): 1,
    }
    assert counts.count(ready, {}, 0) == {("web", "ready"): 3}


def test_malformed_instances_are_not_counted():
    assert InstanceCounts().count(stored((b"/kvstore/services/web/w1", b"<b>")), {}, 0) == {}


def test_service_without_instances_has_none_ready_for_a_day():
    """This holds both for a service that a scrape saw (web) and for one that existed only between two scrapes (job)."""
    counts, hour = InstanceCounts(), 3600
    counts.count(stored((WEB[0].key, encode(WEB[0]))), {}, 0)
    announced = {b"/kvstore/services/job": 12.0 * hour, b"other/key": 12.0 * hour}
    web, job = {("web", "ready"): 0}, {("job", "ready"): 0}
    assert counts.count({}, announced, 23 * hour) == web | job
    assert counts.count({}, announced, 25 * hour) == job
    assert counts.count({}, announced, 37 * hour) == {}
