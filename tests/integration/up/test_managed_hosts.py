"""Hosts found, join and follow a managed cluster."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.cli.commands.up import REFUSED
from kvstore.hosts.token import Token
from kvstore.up import layout
from kvstore.up.status import query
from tests.integration.kvctl.up_host import READY, pids
from tests.support.fake_s3 import FakeS3, Reject

pytestmark = pytest.mark.slow


def refusal(host):
    assert host.process.wait_exit() == REFUSED, host.process.log_tail()
    assert "kvjoin1.e" not in host.process.log_tail() and not pids(host.process)
    return host.process.lines[-1]


def restores(host, url):
    key = f"--archive-key-file={host.directory}/cluster.secret"
    return host.kvctl("archive", "verify", url, key)[0] == 0


def test_the_first_host_can_be_replaced_and_a_removed_host_loses_its_access(hosts, tmp_path):
    first, second, third, plain, spare = hosts
    first.launch(f"--archive=file://{tmp_path}/archive").ready()
    assert not list(first.directory.rglob("ca.key")) and not (first.directory / "certs").exists()
    assert {user for user in first.run("user", "list").split() if first.files.state().id not in user} == {
        "root"
    }
    token, member_token = first.token(), first.token("--member")
    (tmp_path / "token").write_text(member_token)
    plain.launch(proxy=True, KVCTL_JOIN=token).ready()
    for host in (second, third):
        host.launch(f"--join-file={tmp_path}/token")
    started = pids(plain.process)
    for pid in (plain.process.pid, *started.values()):
        assert b"kvjoin1" not in Path(f"/proc/{pid}/environ").read_bytes()
    assert not plain.files.read("cluster.secret") and b"permission" in plain.kvctl("put", "a", "b")[2]
    third.wait(lambda: len(plain.files.endpoints()) == 3 and len(first.voters()) == 3)
    first.run("put", "kept", "value")

    first.process.kill()
    second.ready().wait(lambda: second.kvctl("put", "a", "b")[0] == 0)
    second.run("host", "remove", "h1")
    spare.launch(proxy=True, KVCTL_JOIN=third.ready().token("--member")).ready()
    spare.wait(lambda: spare.voters() == ["h2", "h3", "h5"])
    assert spare.run("get", "kept") == "kept\nvalue\n"
    assert b"KVSTORE_ARCHIVE_URL=file" in Path(f"/proc/{pids(spare.process)['member']}/environ").read_bytes()
    spare.wait(lambda: restores(spare, f"file://{tmp_path}/archive"))
    assert spare.kvctl("archive", "verify", f"file://{tmp_path}/archive")[0] != 0, "it must be encrypted"
    spare.announce()
    plain.wait(plain.is_served)

    spare.run("host", "remove", "h4")
    plain.wait(lambda: "rejects this host" in plain.problems())
    for identity in [*plain.directory.glob("identity/*"), first.files.identity("admin")]:
        errors = spare.kvctl(f"--certs-dir={identity}", "get", "/kvstore/routes/", "--prefix")[2]
        assert b"has been revoked" in errors, identity
    assert spare.is_served() and plain.is_served() and pids(plain.process) == started


def test_a_host_with_an_unusable_token_says_why_and_never_founds_a_cluster(hosts):
    first, host, *_ = hosts
    token = Token.parse(first.launch().ready().token())
    assert "expired at 1970" in refusal(host.launch(KVCTL_JOIN=replace(token, expires_s=1).text()))
    assert "invalid join token" in refusal(host.launch(KVCTL_JOIN=""))
    first.run("host", "token", "--revoke", token.id)
    assert "revoked" in refusal(host.launch(KVCTL_JOIN=token.text()))
    assert "has not finished joining" in refusal(host.launch())
    valid = first.token()
    assert first.process.stop() == 0
    host.launch(KVCTL_JOIN=valid).process.wait_output("cannot join yet")
    assert "another cluster" in refusal(first.launch(KVCTL_JOIN=replace(token, cluster_uid="other").text()))
    first.launch(KVCTL_JOIN=replace(token, expires_s=1).text()).ready()
    host.ready()

    assert first.process.stop() == 0
    shutil.rmtree(first.directory / "member.etcd")
    first.launch().process.wait_output("the member exited")
    assert READY not in first.process.log_tail() and first.kvctl("--command-timeout=300ms", "get", "a")[0]


@pytest.mark.deep
def test_members_move_even_if_the_quorum_needs_them(hosts):
    first, second, *_ = hosts
    first.launch().ready().run("put", "kept", "value")

    def move(host, address):
        assert host.process.stop() == 0
        host.address = address
        host.launch().ready().wait(lambda: address in first.kvctl("host", "list")[1].decode())
        assert host.run("member", "list").count(address) == 2 and host.run("get", "kept") == "kept\nvalue\n"

    move(first, "127.0.0.11")
    second.launch(KVCTL_JOIN=first.token("--member")).ready().wait(lambda: len(first.voters()) == 2)
    move(second, "127.0.0.12")


@pytest.mark.deep
def test_only_a_new_token_brings_back_a_removed_member_or_host(hosts):
    first, host, *_ = hosts
    token = first.launch().ready().token("--member")

    def restart(token):
        assert host.process.stop() == 0
        return host.launch(KVCTL_JOIN=token)

    host.launch(KVCTL_JOIN=token).ready().wait(lambda: len(first.voters()) == 2)
    first.run("member", "remove", f"{host.files.state().member_id:x}")
    host.wait(lambda: list(host.directory.glob("member.etcd.*")) and host.files.state().role == "plain")
    assert restart(token).ready().states() == {"agent": "ready"}
    restart(first.token("--member")).ready().wait(lambda: len(first.voters()) == 2)
    old_id = host.files.state().id
    first.run("host", "remove", "h2")
    restart(first.token("--member")).ready().wait(lambda: len(first.voters()) == 2)
    assert host.files.state().id != old_id


@pytest.mark.deep
def test_members_restart_in_turn_for_an_archive_and_not_at_all_for_a_rotation(hosts, tmp_path):
    first, *others = members = hosts[:3]
    token = first.launch(f"--archive=file://{tmp_path}/old").ready().token("--member")
    for host in others:
        # The agent must work inside an announcer whose engine is down.
        host.launch(f"--engine=unix://{tmp_path}/absent.sock", KVCTL_JOIN=token)
    first.wait(
        lambda: len(first.voters()) == 3 and all(each.states().get("member") == "ready" for each in members)
    )
    before, url = [pids(host.process) for host in members], f"file://{tmp_path}/new"
    issuer = first.files.state().issuer
    first.run("certs", "rotate-ca")
    assert issuer not in {host.files.state().issuer for host in members}
    assert [pids(host.process) for host in members] == before
    assert url in first.run("host", "settings", f"--archive={url}")

    def have_restarted():
        states = [host.states()["member"] for host in members]
        assert states.count("ready") >= 2
        return states == ["ready"] * 3 and all(
            pids(host.process) != old for host, old in zip(members, before)
        )

    first.wait(have_restarted)
    first.wait(lambda: restores(first, url))
    assert "--archive differs" in str(query(first.directory)["warnings"])
    first.run("host", "settings", "--archive=none")
    first.wait(lambda: not any(layout.read_object(host.directory, layout.ARCHIVE) for host in members))


@pytest.mark.deep
def test_a_member_that_cannot_start_with_new_settings_gets_the_old_ones_back(hosts, tmp_path):
    (outdated := tmp_path / "obstore-0.1.dist-info").mkdir()
    (outdated / "METADATA").write_text("Name: obstore\nVersion: 0.1\n")
    host = hosts[0].launch(PYTHONPATH=str(tmp_path)).ready()
    host.variables |= {"AWS_ACCESS_KEY_ID": "fake", "AWS_SECRET_ACCESS_KEY": "fake"}
    with FakeS3() as server:
        host.run("host", "settings", f"--archive={server.url}")
    host.wait(lambda: "cannot apply the archive settings: the member exited" in host.problems())
    host.run("host", "settings", "--archive=none")
    host.wait(lambda: query(host.directory)["status"] == "ready")


@pytest.mark.deep
def test_a_backup_that_does_not_work_is_refused_or_reported(hosts):
    host = hosts[0].launch(AWS_ACCESS_KEY_ID="fake", AWS_SECRET_ACCESS_KEY="fake").ready()
    with FakeS3() as server:
        server.fault = lambda _: Reject(403, "AccessDenied")
        assert b"no setting was changed" in host.kvctl("host", "settings", f"--archive={server.url}")[2]
        assert "archive: none" in host.run("host", "settings")
        server.fault = lambda _: None
        host.run("host", "settings", f"--archive={server.url}")
        host.wait(lambda: any(key.endswith(".base") for key in server.objects))
        server.fault = lambda _: Reject(403, "AccessDenied")
        host.run("put", "not", "archived")
        host.wait(lambda: ", failing, " in host.run("host", "list"))
        status, output, _ = host.kvctl("status")
        assert status == 1 and b"the backup lacks" in output and b"denied" in output.lower()
        assert query(host.directory)["status"] == "ready", "a restart would not help"
        server.fault = lambda _: None
        host.wait(lambda: host.kvctl("status")[0] == 0 and ", ok, " in host.run("host", "list"))


@pytest.mark.deep
def test_a_running_host_on_loopback_is_adopted_at_another_address(hosts):
    first, host, *_ = hosts
    first.process = first.up()
    first.ready().announce()
    assert b"--address" in first.kvctl("host", "adopt")[2] and not first.files.read("host.json")
    for _ in range(2):
        first.run("host", "adopt", "--address=127.0.0.9")
        assert first.is_served() and not (first.directory / "certs/ca.key").exists()
    host.launch(proxy=True, KVCTL_JOIN=first.token()).ready().wait(host.is_served)
    host.run("status")


@pytest.mark.deep
def test_former_members_that_return_together_give_up_their_old_quorum(hosts):
    first, *others = hosts[:3]
    token = first.launch().ready().token("--member")
    for host in others:
        host.launch(KVCTL_JOIN=token)
    first.wait(lambda: all(len(host.files.endpoints()) == len(host.voters()) == 3 for host in hosts[:3]))
    assert first.process.stop() == 0
    assert not any(host.process.stop() for host in others)
    first.run("host", "recover", f"--dir={first.directory}")
    for host in [host.launch() for host in others]:
        host.ready()
    first.launch().ready().run("put", "after", "recovery")
    for host in others:
        host.wait(lambda host=host: not host.files.has_member_data and host.states() == {"agent": "ready"})
        assert host.files.endpoints() == first.files.endpoints()
