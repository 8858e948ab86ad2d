"""kvctl's membership commands print the same as etcdctl's on both servers. The last test covers the features that only
kvctl has."""

import re
import socket
import subprocess

import pytest

from tests.support.etcd import snapshots
from tests.support.programs import run_kvctl
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

CLUSTER = {"size": 3}

KVCTL = ["kvctl"]


def run(program, endpoints, *words):
    if program is KVCTL:
        status, out, err = run_kvctl([f"--endpoints={','.join(endpoints)}", *words])
        return subprocess.CompletedProcess(program, status, out.decode(), err.decode())
    return snapshots.run(program, f"--endpoints={','.join(endpoints)}", *words)


def masked(text):
    """Replaces IDs and ports with placeholders, and sorts the initial cluster, whose order depends on the IDs."""
    text = re.sub(r":\d{4,5}\b", ":PORT", re.sub(r" *\b[0-9a-f]{12,16}\b", " ID", text))  # ids are padded
    return re.sub(r'(?<=CLUSTER=")[^"]*', lambda match: ",".join(sorted(match[0].split(","))), text)


def last_line(text):
    """Returns the last line of an error, normalized. etcd derives a member's ID from its URLs and the current second,
    so adding a member twice within one second reports a duplicate ID instead of duplicate URLs."""
    line = text.rstrip("\n").rpartition("\n")[2].partition("; ")[0]
    return line.replace("member ID already exist", "Peer URLs already exists")


@pytest.mark.deep
def test_output_and_errors_equal_etcdctls(cluster):
    """Runs the same commands with etcdctl and then with kvctl, using another URL and ID, and compares the output."""
    probe_command = [
        "member",
        "add",
        "first",
        "--learner",
        f"--peer-urls=http://127.0.0.1:{free_ports(1)[0]}",
    ]
    # etcd rejects membership changes for five seconds after it starts.
    add_output = wait_for(
        lambda: run([program_path("etcdctl")], cluster.endpoints, *probe_command).stdout,
        "the cluster accepts a membership change",
    )
    probe_id = re.findall(r"Member\s+([0-9a-f]+) added", add_output)[0]
    assert run([program_path("etcdctl")], cluster.endpoints, "member", "remove", probe_id).returncode == 0
    results_by_program = {"etcdctl": [], "kvctl": []}
    for name, program in (("etcdctl", [program_path("etcdctl")]), ("kvctl", KVCTL)):
        with socket.create_server(("127.0.0.1", 0)) as sock:
            url = f"http://127.0.0.1:{sock.getsockname()[1]}"
        results = results_by_program[name]

        def record(*words, results=results, program=program):
            result = run(program, cluster.endpoints, *words)
            results.append((result.returncode, masked(result.stdout), last_line(result.stderr)))
            return result.stdout

        add_output = record("member", "add", "new", "--learner", f"--peer-urls={url}")
        member_id = re.findall(r"Member\s+([0-9a-f]+) added", add_output)[0]
        record("member", "add", "again", "--learner", f"--peer-urls={url}")
        record("member", "promote", member_id)
        record("member", "update", member_id, f"--peer-urls={url}1")
        record("member", "update", member_id, "--peer-urls=http://127.0.0.1:1", "-w", "fields")
        record("member", "remove", member_id)
        record("member", "remove", member_id)
        for words in (
            ["member", "add"],
            ["member", "add", "x"],
            ["member", "add", "x", "--peer-urls=nonsense"],
            ["member", "remove", "xyz"],
            ["member", "remove"],
            ["member", "promote", "1234"],
            ["member", "update", "1234"],
            ["move-leader", "xyz"],
            ["move-leader", "1234"],
        ):
            record(*words)
        for write_out in ("simple", "json", "protobuf"):
            record("move-leader", follower_id(cluster), "-w", write_out)
    assert results_by_program["kvctl"] == results_by_program["etcdctl"]


def follower_id(cluster):
    """Returns the ID of a follower."""
    output = run(KVCTL, cluster.endpoints, "endpoint", "status").stdout
    return next(row.split(", ")[1] for row in output.splitlines() if row.split(", ")[4] == "false")


def start(cluster, member, add_output):
    member.join(add_output)
    cluster.members.append(member)
    member.start()


@pytest.mark.deep
def test_members_are_added_promoted_and_replaced_with_kvctl(tmp_path):
    fourth, fifth = (new_member(name, tmp_path) for name in ("m4", "m5"))
    with running_cluster(size=3) as cluster:
        add_result = run(KVCTL, cluster.endpoints, "member", "add", "m4", f"--peer-urls={fourth.peer_url}")
        assert add_result.returncode == 0, add_result.stderr
        start(cluster, fourth, add_result.stdout)
        wait_for(lambda: (s := fourth.status()) is not None and s.leader and not s.isLearner, "m4 votes")
        status = fourth.status()
        if status.leader != status.header.member_id:
            move_result = run(KVCTL, cluster.endpoints, "move-leader", f"{status.header.member_id:x}")
            assert move_result.returncode == 0, move_result.stderr
            assert move_result.stdout == (
                f"Leadership transferred from {status.leader:x} to {status.header.member_id:x}\n"
            )
        assert cluster.leader() is fourth
        command = ["member", "replace", f"{status.header.member_id:x}", "m5"]
        replace_result = run(KVCTL, cluster.endpoints, *command, f"--peer-urls={fifth.peer_url}")
        assert replace_result.returncode == 0, replace_result.stderr
        start(cluster, fifth, replace_result.stdout)
        assert fourth.wait_exit() == 0
        cluster.members.remove(fourth)
        list_result = run(KVCTL, cluster.endpoints, "member", "list")
        assert sorted(re.findall(r"m\d", list_result.stdout)) == ["m1", "m2", "m3", "m5"]
        assert "true" not in list_result.stdout
