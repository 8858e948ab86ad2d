"""kvctl's changes of membership print what etcdctl's do, against both servers; and what only ours can."""

import re
import socket
import subprocess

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
    """Without ids and ports; members are listed by id, so in any order."""
    text = re.sub(r":\d{4,5}\b", ":PORT", re.sub(r" *\b[0-9a-f]{12,16}\b", " ID", text))  # ids are padded
    return re.sub(r'(?<=CLUSTER=")[^"]*', lambda found: ",".join(sorted(found[0].split(","))), text)


def last_line(text):
    """etcd makes a member's id of its URLs and the second, so an add repeated within that finds the id first."""
    line = text.rstrip("\n").rpartition("\n")[2].partition("; ")[0]
    return line.replace("member ID already exist", "Peer URLs already exists")


def test_output_and_errors_equal_etcdctls(cluster):
    """Each command by etcdctl, and then by kvctl with another URL or id, must say the same."""
    first = ["member", "add", "first", "--learner", f"--peer-urls=http://127.0.0.1:{free_ports(1)[0]}"]
    # etcd takes no change within five seconds of its start.
    added = wait_for(
        lambda: run([program_path("etcdctl")], cluster.endpoints, *first).stdout, "a change is taken"
    )
    removed = re.findall(r"Member\s+([0-9a-f]+) added", added)[0]
    assert run([program_path("etcdctl")], cluster.endpoints, "member", "remove", removed).returncode == 0
    seen = {"etcdctl": [], "kvctl": []}
    for name, program in (("etcdctl", [program_path("etcdctl")]), ("kvctl", KVCTL)):
        with socket.create_server(("127.0.0.1", 0)) as sock:
            url = f"http://127.0.0.1:{sock.getsockname()[1]}"
        told = seen[name]

        def tell(*words, told=told, program=program):
            done = run(program, cluster.endpoints, *words)
            told.append((done.returncode, masked(done.stdout), last_line(done.stderr)))
            return done.stdout

        added = tell("member", "add", "new", "--learner", f"--peer-urls={url}")
        member_id = re.findall(r"Member\s+([0-9a-f]+) added", added)[0]
        tell("member", "add", "again", "--learner", f"--peer-urls={url}")
        tell("member", "promote", member_id)
        tell("member", "update", member_id, f"--peer-urls={url}1")
        tell("member", "update", member_id, "--peer-urls=http://127.0.0.1:1", "-w", "fields")
        tell("member", "remove", member_id)
        tell("member", "remove", member_id)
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
            tell(*words)
        for write_out in ("simple", "json", "protobuf"):
            tell("move-leader", follower(cluster), "-w", write_out)
    assert seen["kvctl"] == seen["etcdctl"]


def follower(cluster):
    """The id of a member that does not lead."""
    shown = run(KVCTL, cluster.endpoints, "endpoint", "status").stdout
    return next(row.split(", ")[1] for row in shown.splitlines() if row.split(", ")[4] == "false")


def start(cluster, member, printed):
    member.join(printed)
    cluster.members.append(member)
    member.start()


def test_members_are_added_promoted_and_replaced_with_kvctl(tmp_path):
    fourth, fifth = (new_member(name, tmp_path) for name in ("m4", "m5"))
    with running_cluster(size=3) as cluster:
        added = run(KVCTL, cluster.endpoints, "member", "add", "m4", f"--peer-urls={fourth.peer_url}")
        assert added.returncode == 0, added.stderr
        start(cluster, fourth, added.stdout)
        wait_for(lambda: (s := fourth.status()) is not None and s.leader and not s.isLearner, "m4 votes")
        status = fourth.status()
        if status.leader != status.header.member_id:
            moved = run(KVCTL, cluster.endpoints, "move-leader", f"{status.header.member_id:x}")
            assert moved.returncode == 0, moved.stderr
            assert moved.stdout == (
                f"Leadership transferred from {status.leader:x} to {status.header.member_id:x}\n"
            )
        assert cluster.leader() is fourth
        command = ["member", "replace", f"{status.header.member_id:x}", "m5"]
        replaced = run(KVCTL, cluster.endpoints, *command, f"--peer-urls={fifth.peer_url}")
        assert replaced.returncode == 0, replaced.stderr
        start(cluster, fifth, replaced.stdout)
        assert fourth.wait_exit() == 0
        cluster.members.remove(fourth)
        listed = run(KVCTL, cluster.endpoints, "member", "list")
        assert sorted(re.findall(r"m\d", listed.stdout)) == ["m1", "m2", "m3", "m5"]
        assert "true" not in listed.stdout
