"""`kvctl host recover`: what it refuses, and how the other hosts find the recovered cluster."""

import socket

import pytest

from tests.support.programs import run_kvctl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def recover(host, *flags):
    status, output, errors = run_kvctl(["host", "recover", f"--dir={host.directory}", *map(str, flags)])
    return status, (output + errors).decode()


def refusal(host, *flags):
    status, text = recover(host, *flags)
    assert status != 0 and "Traceback" not in text, text
    return text


def test_former_members_that_return_together_follow_the_recovered_cluster(hosts):
    first, second, third, *_ = hosts
    token = first.launch().ready().token("--member")
    for host in (second, third):
        host.launch(KVCTL_JOIN=token)
    first.wait(lambda: len(first.voters()) == 3)
    for host in (second, third):
        host.ready().wait(lambda host=host: len(host.files.endpoints()) == 3 and host.has_vote())
    first.run("put", "greeting", "hello")
    assert "stop it first" in refusal(third)
    assert third.process.stop() == 0
    assert "still running" in refusal(third)
    first.process.stop(), second.process.stop()

    status, text = recover(third)
    assert status == 0 and "no longer have a member: h1, h2" in text, text
    assert third.launch().ready().run("get", "greeting") == "greeting\nhello\n"
    first.launch(), second.launch()
    for host in (first, second):
        host.wait(lambda host=host: list(host.directory.glob("member.etcd.*")))
        host.wait(lambda host=host: host.voters() == ["h3"])
    assert first.kvctl("put", "greeting", "forged")[0] != 0


def test_a_restore_changes_nothing_until_it_succeeds_and_can_be_repeated(hosts, tmp_path):
    host, empty, *_ = hosts
    backup, wrong_secret = tmp_path / "backup.db", tmp_path / "wrong"
    wrong_secret.write_text("ab" * 32)
    host.launch().ready().run("put", "greeting", "saved")
    host.run("snapshot", "save", str(backup))
    host.run("put", "greeting", "later")
    elsewhere = (f"--from={backup}", f"--address={empty.address}")
    assert "--from" in refusal(empty)
    assert "--secret-file" in refusal(empty, *elsewhere)
    assert "still running" in refusal(empty, *elsewhere, f"--secret-file={host.directory}/cluster.secret")
    empty.launch().process.wait_output("repeat `kvctl host recover`", 60)
    assert not empty.files.has_member_data
    assert host.process.stop() == 0

    def contents():
        return {path: path.read_bytes() for path in host.directory.rglob("*") if path.is_file()}

    before = contents()
    assert "does not decrypt" in refusal(host, "--from", backup, "--secret-file", wrong_secret)
    assert "needs an archive" in refusal(host, "--from", backup, "--at=1h")
    assert str(wrong_secret) in refusal(host, "--from", wrong_secret)
    assert contents() == before

    for _ in range(2):
        generation = host.files.state().generation
        status, text = recover(host, "--from", backup)
        assert status == 0 and host.files.state().generation > generation, text
    assert len(list(host.directory.glob("member.etcd.*"))) == 2
    assert host.launch().ready().run("get", "greeting") == "greeting\nsaved\n"


def test_a_host_whose_member_is_down_is_absent_and_can_restore_after_its_removal(hosts, tmp_path):
    first, second, *_ = hosts
    token = first.launch().ready().token("--member")
    with socket.create_server((second.address, second.peer_port)):
        second.launch(KVCTL_JOIN=token)
        second.wait(lambda: b"its member does not work" in first.kvctl("host", "list")[1])
        first.run("host", "remove", "h2")
        second.process.stop()
    first.run("snapshot", "save", str(backup := tmp_path / "backup.db"))
    first.process.stop()
    status, text = recover(second, "--from", backup, "--secret-file", first.directory / "cluster.secret")
    assert status == 0, text
    assert second.launch().ready().voters() == ["h2"]
