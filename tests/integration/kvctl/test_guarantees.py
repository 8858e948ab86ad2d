"""`kvctl check guarantees` while members are killed: it finds a known bug in etcd 3.5.1, and no violation in
kvstore."""

import pytest

from kvstore.client.errors import Compacted
from kvstore.guarantees.recording import RevisionLog
from tests.support.depth import scaled
from tests.support.guarantees import checking_guarantees
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster

TRIES = 10


def check(cluster, *flags):
    """Runs the checker while each member in turn is killed and restarted, and returns the checker's result."""
    with checking_guarantees(cluster.endpoints, *flags) as result:
        for member in cluster.members * scaled(1):
            member.kill()
            member.serve()
    return result


@pytest.mark.deep
def test_kvstore_has_no_violation_and_the_checker_deletes_only_its_own_keys():
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        endpoint_flags = ["--endpoints", cluster.endpoints[0]]
        run_kvctl(["put", "theirs", "1", *endpoint_flags])
        result = check(cluster, f"--for={scaled(5)}s", "--rate=300")
        assert result.status == 0 and result.output.rstrip().endswith("no violation"), result.output
        assert len(cluster.hashes()) == 1
        assert run_kvctl(["get", "", "--prefix", *endpoint_flags])[1] == b"theirs\n1\n"


@pytest.mark.slow
def test_a_user_restricted_to_the_prefix_can_run_the_checker_with_tls(tmp_path):
    authority = Authority(tmp_path / "ca")
    flags = [*authority.issue("member").flags(), "--bcrypt-cost=4"]
    with running_cluster(flags=flags, prepare=lambda member: member.add_tls_port()) as cluster:
        for words in (
            *("user add root:secret", "user grant-role root root", "role add checks", "user add app:secret"),
            "role grant-permission checks readwrite /kvctl-check-guarantees/ --prefix",
            *("user grant-role app checks", "auth enable"),
        ):
            assert run_kvctl(["--endpoints", cluster.endpoints[0], *words.split()])[0] == 0
        connection_flags = [
            "--endpoints",
            f"https://127.0.0.1:{cluster.members[0].tls_port}",
            "--user",
            "app:secret",
        ]
        words = ["check", "guarantees", "--for", "2s", "--cacert", str(authority.cert), *connection_flags]
        status, output, errors = run_kvctl(words)
        assert status == 0, errors
        assert b"no violation" in output
        status, _, errors = run_kvctl([*words, "--prefix", "/theirs/"])
        assert status == 1
        assert b"permission denied" in errors


def test_no_write_is_called_lost_because_the_checker_stopped_watching(monkeypatch):
    add = RevisionLog.add

    def add_until_compacted(log, events):
        if log.last > 100:
            raise Compacted()
        add(log, events)

    monkeypatch.setattr(RevisionLog, "add", add_until_compacted)
    with running_cluster() as cluster:
        status, output, errors = run_kvctl(
            ["check", "guarantees", "--for=60s", "--endpoints", cluster.endpoints[0]]
        )
    assert status == 1 and b"the check ended early" in errors
    assert output.startswith(b"VIOLATION: follow: ended: Compacted") and output.endswith(b" 1 violation\n"), (
        output
    )


def test_an_empty_prefix_is_refused():
    assert run_kvctl(["check", "guarantees", "--prefix", ""])[0] == 3


@pytest.mark.deep
@pytest.mark.timeout(TRIES * 60)
def test_a_known_bug_of_etcd_is_found():
    # A killed member of etcd 3.5.1 sometimes diverges from the others for good (etcd-io/etcd#13766). The checker then
    # reports those violations instead, so each try has its own cluster.
    for _ in range(TRIES):
        with running_cluster("etcd", size=3) as cluster:
            result = check(cluster, "--for=10s", "--rate=1000")
        if "VIOLATION: watch bookmark" in result.output:
            break
    assert result.status == 1
    assert "VIOLATION: watch bookmark" in result.output
    assert "The shortest history that shows it" in result.output
