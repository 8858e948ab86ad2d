"""Tests the flags with which the benchmarks start the members of a cluster."""

import pytest

from benchmarks.harness import place
from tools.launcher.cluster import Cluster


@pytest.mark.parametrize(
    ("usage", "scheme", "http_ports", "warns"),
    [
        ("--listen-client-http-urls", "https", 3, False),
        ("--listen-client-http-urls", "http", 0, False),
        ("--listen-client-urls", "https", 0, True),
    ],
)
async def test_members_with_tls_serve_http_on_separate_ports_if_they_can(
    tmp_path, monkeypatch, capsys, usage, scheme, http_ports, warns
):
    async def skip_start(cluster, programs):
        return cluster

    monkeypatch.setattr(Cluster, "start", skip_start)
    program = tmp_path / "etcd"
    program.write_text(f"#!/bin/sh\necho {usage} >&2\n")
    program.chmod(0o755)

    cluster = await place.Loopback().start(str(program), tmp_path, None, 3, (), scheme)

    flags = {flag for member in cluster.members for flag in member.command}
    assert sum(flag.startswith("--listen-client-http-urls=https://") for flag in flags) == http_ports
    assert ("is slower with TLS" in capsys.readouterr().err) == warns
