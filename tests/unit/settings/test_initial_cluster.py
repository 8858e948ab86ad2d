"""kvstore/member/settings/initial_cluster.py: --initial-cluster, and IDs that equal those of etcd 3.5.1."""

import pytest

from kvstore.member.settings.config import ConfigError, load
from kvstore.member.settings.initial_cluster import (
    cluster_id,
    initial_members,
    member_id,
    parse,
    same_addresses,
)

THREE = "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2,n3=http://127.0.0.1:3"
EIGHT = ",".join(f"n{number}=http://127.0.0.1:{number}" for number in range(1, 9))


def test_trailing_comma_and_spaces_are_ignored():
    """Empty names are accepted too, because `member add` prints no name for a member that has not started."""
    assert parse("a=http://h:1, a=http://h:2 ,") == {"a": ("http://h:1", "http://h:2")}
    assert parse("a=http://h:1,=http://h:2,=http://h:3")[""] == ("http://h:2", "http://h:3")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["--name=x", f"--initial-cluster={THREE}"],
            'couldn\'t find local name "x".*must be one of n1, n2, n3',
        ),
        (["--name=n1", f"--initial-cluster={THREE}"], "missing from --initial-advertise-peer-urls"),
        (["--initial-cluster=default"], "expected NAME=URL, got 'default'"),
        (["--initial-cluster=a=http://h:1,b=http://h:1"], "duplicate urls"),
        (
            ["--name=n1", "--initial-advertise-peer-urls=http://127.0.0.1:1", f"--initial-cluster={EIGHT}"],
            "at most 7 are supported",
        ),
    ],
)
def test_errors_at_the_first_start(arguments, message):
    config = load(arguments, {})
    with pytest.raises(ConfigError, match=message):
        config.check_initial_cluster()


def test_a_member_may_join_a_cluster_with_many_read_only_members():
    advertise_flag = "--initial-advertise-peer-urls=http://127.0.0.1:1"
    load(["--name=n1", advertise_flag, f"--initial-cluster={EIGHT}"], {}).check_initial_cluster(is_new=False)


def test_names_and_addresses_are_compared_after_resolving():
    addresses = {"node": frozenset({"10.0.0.1", "::1"}), "10.0.0.1": frozenset({"10.0.0.1"})}

    def same(urls, other_urls):
        return same_addresses(urls, other_urls, lambda host: addresses.get(host, frozenset()))

    assert same(["http://node:1", "http://a:1"], ["http://a:1", "http://10.0.0.1:1"])
    assert not same(["http://node:1"], ["http://10.0.0.1:2"])
    assert not same(["http://node:1"], ["https://10.0.0.1:1"])
    assert not same(["http://unknown:1"], ["http://10.0.0.1:1"])
    assert not same(["http://node:1", "http://a:1"], ["http://10.0.0.1:1"])


def test_ids():
    """The default member and cluster have etcd's IDs, and the order of URLs and members does not affect an ID."""
    assert member_id(["http://localhost:2380"], "etcd-cluster") == 0x8E9E05C52164694D
    assert cluster_id([0x8E9E05C52164694D]) == 0xCDF818194E3A8C32
    urls = ["http://a:1", "http://b:2"]
    ids = initial_members({"x": urls, "y": urls[::-1], "z": ["http://c:3"]}, "t")
    assert ids["x"] == ids["y"] != member_id(urls, "another token")
    assert cluster_id([ids["x"], ids["z"]]) == cluster_id([ids["z"], ids["x"]])
