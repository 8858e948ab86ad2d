"""Details of etcd's output that scripts and test frameworks depend on."""

import os
import pty
import re
import select
import subprocess

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.http import fetch
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.programs import clean_environment
from tools.launcher.waiting import wait_for


def test_hash_and_counters_of_a_new_store():
    with running_cluster() as cluster:
        (member,) = cluster.members
        initial_hash = member.calls("Maintenance/HashKV", pb.HashKVRequest())
        assert (initial_hash.hash, initial_hash.compact_revision) == (1084519789, -1)  # as in etcd 3.5.30
        member.calls.put(b"a")
        member.calls.compact(2)
        member.calls.put(b"b")
        assert member.calls("Maintenance/HashKV", pb.HashKVRequest()).compact_revision == 2
        metrics = fetch(f"http://{member.endpoint}/metrics")[1]
        assert "\netcd_server_has_leader 1\n" in metrics
        assert re.findall(r"^[^#].* \d+\.0$", metrics, re.MULTILINE) == []


def test_a_terminal_shows_that_the_member_is_ready(tmp_path):
    controller, terminal = pty.openpty()
    terminal_output = bytearray()

    def is_ready():
        if select.select([controller], [], [], 0)[0]:
            terminal_output.extend(os.read(controller, 4096))
        return b"ready to serve client requests" in terminal_output

    with subprocess.Popen(
        new_member("m1", tmp_path).command, stderr=terminal, env=clean_environment()
    ) as member:
        try:
            wait_for(is_ready, lambda: f"the line, after {terminal_output.decode()}")
        finally:
            member.terminate()
            member.wait()
            os.close(controller)
            os.close(terminal)
    assert b'"level"' not in terminal_output, "a terminal gets no JSON"
