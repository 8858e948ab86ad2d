"""kvstore/catalog/shares.py: the instance weights that all routers derive from a traffic split.

A TrafficSplit is the percentage of traffic for the instances that have one tag. In these tests, each tag is a version.
"""

from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.catalog.instance import MAX_WEIGHT, Instance, State, encode
from kvstore.catalog.instance_table import InstanceTable, Item
from kvstore.catalog.shares import TrafficSplit, encode_share, parts, share_key, weighted
from kvstore.services.routing.view import View


def version(tag, *weights, zone=""):
    """Returns one instance with this tag for each weight."""
    names = [f"{tag}-{zone}{number}" for number in range(len(weights))]
    return [
        Instance("web", name, "10.0.0.1:80", tags=(tag,), weight=weight, zone=zone)
        for name, weight in zip(names, weights, strict=True)
    ]


def share_of(instances, tag, zone=None):
    """Returns the fraction of the total weight that the tag has, in one zone or overall."""
    in_zone = [instance for instance in instances if zone in (None, instance.zone)]
    return sum(instance.weight for instance in in_zone if tag in instance.tags) / sum(
        instance.weight for instance in in_zone
    )


@given(
    st.lists(st.integers(1, MAX_WEIGHT), min_size=1, max_size=30),
    st.lists(st.integers(1, MAX_WEIGHT), min_size=1, max_size=30),
    st.floats(0, 100),
)
@example([1], [1], 5e-324)  # dividing this percentage by 100 gives 0
def test_the_weights_give_a_version_its_share(old, new, percent):
    instances = version("v1", *old) + version("v2", *new)
    reweighted = weighted(instances, TrafficSplit("v2", percent))
    assert all(0 <= instance.weight <= MAX_WEIGHT for instance in reweighted)
    assert sum(parts(instances, TrafficSplit("v2", percent)).values()) == pytest.approx(1)
    assert share_of(reweighted, "v2") == pytest.approx(percent / 100, abs=0.01)
    assert (share_of(reweighted, "v2") == 0) is (percent == 0)
    assert (share_of(reweighted, "v2") == 1) is (percent == 100)


def test_the_share_holds_in_each_zone_that_has_both_versions():
    instances = version("v1", 100, zone="a") + version("v2", 100, 100, 100, zone="a")
    instances += version("v1", 100, 100, 100, zone="b") + version("v2", 100, zone="b")
    reweighted = weighted(instances, TrafficSplit("v2", 10))
    assert [share_of(reweighted, "v2", zone) for zone in ("a", "b")] == pytest.approx([0.1, 0.1], abs=0.01)
    assert sum(instance.weight for instance in reweighted if instance.zone == "a") / sum(
        instance.weight for instance in reweighted
    ) == (pytest.approx(0.5, abs=0.01))


def test_the_only_ready_version_gets_all_traffic():
    old, new = version("v1", 100, 100), version("v2", 100)
    failed = [replace(instance, state=State.FAILED) for instance in old]
    assert parts([*failed, *new], TrafficSplit("v2", 0)) == {new[0].key: 1}
    assert parts(old, TrafficSplit("v2", 100)) == {instance.key: 0.5 for instance in old}
    assert all(instance.weight for instance in weighted(old, TrafficSplit("v2", 100)))


def test_a_router_follows_the_stored_share():
    view, (old,), (new,) = View(), version("v1", 100), version("v2", 100)
    view.load([Item(instance.key, encode(instance)) for instance in (old, new)], 1, 0.0)
    for revision, percent, expected in ((2, 0.0, [256, 0]), (3, 50.0, [256, 256]), (4, 100.0, [0, 256])):
        view.apply([Item(share_key("web"), encode_share(TrafficSplit("v2", percent), 0))], revision, 0.0)
        assert [instance.weight for instance in weighted(view.serving(), view.share)] == expected
    view.apply([Item(share_key("web"), b'{"version":1,"tag":"v2","percent":101}')], 5, 0.0)
    assert view.invalid == {share_key("web"): "101.0 is not a percentage"}
    assert [instance.weight for instance in weighted(view.serving(), view.share)] == [100, 100]
    view.apply([Item(share_key("web"), None)], 6, 0.0)
    assert view.invalid == {}


def test_shares_are_by_service():
    table = InstanceTable()
    table.replace([Item(share_key("web"), encode_share(TrafficSplit("v2", 10), 0))])
    assert table.shares == {"web": TrafficSplit("v2", 10)}
    assert list(table) == [] and table.absent == [] and table.invalid == {}
