"""kvctl check guarantees, while members are killed: it finds a known bug of etcd 3.5.1, and nothing here."""

import pytest

from tests.support.depth import scaled
from tests.support.guarantees import checking_guarantees
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster

TRIES = 10


def check(cluster, *flags):
    """Kills one member after the other meanwhile."""
    with checking_guarantees(cluster.endpoints, *flags) as found:
        for member in cluster.members * scaled(1):
            member.kill()
            member.serve()
    return found


def test_no_violation_here_and_nothing_is_left_but_what_others_write():
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        others = ["--endpoints", cluster.endpoints[0]]
        run_kvctl(["put", "theirs", "1", *others])
        found = check(cluster, f"--for={scaled(5)}s", "--rate=300")
        assert found.status == 0 and found.output.rstrip().endswith("no violation"), found.output
        assert len(cluster.hashes()) == 1
        assert run_kvctl(["get", "", "--prefix", *others])[1] == b"theirs\n1\n"


def test_a_user_of_the_prefix_alone_can_run_it_with_tls(tmp_path):
    authority = Authority(tmp_path / "ca")
    flags = [*authority.issue("member").flags(), "--bcrypt-cost=4"]
    with running_cluster(flags=flags, prepare=lambda member: member.add_tls_port()) as cluster:
        for words in (
            *("user add root:secret", "user grant-role root root", "role add checks", "user add app:secret"),
            "role grant-permission checks readwrite /kvctl-check-guarantees/ --prefix",
            *("user grant-role app checks", "auth enable"),
        ):
            assert run_kvctl(["--endpoints", cluster.endpoints[0], *words.split()])[0] == 0
        there = ["--endpoints", f"https://127.0.0.1:{cluster.members[0].tls_port}", "--user", "app:secret"]
        words = ["check", "guarantees", "--for", "2s", "--cacert", str(authority.cert), *there]
        status, said, complaints = run_kvctl(words)
        assert status == 0, complaints
        assert b"no violation" in said
        status, _, complaints = run_kvctl([*words, "--prefix", "/theirs/"])
        assert status == 1
        assert b"permission denied" in complaints


def test_an_empty_prefix_is_refused():
    assert run_kvctl(["check", "guarantees", "--prefix", ""])[0] == 3


@pytest.mark.deep
def test_a_known_bug_of_etcd_is_found():
    with running_cluster("etcd", size=3) as cluster:
        for _ in range(TRIES):
            found = check(cluster, "--for=10s", "--rate=1000")
            if found.status:
                break
    assert found.status == 1
    assert "VIOLATION: watch bookmark" in found.output
    assert "The shortest history that shows it" in found.output
