"""A host's kind follows from its files, and only the right kind founds a cluster, uses a token or runs a member."""

import json
import tarfile
import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.hosts.probe import Description
from kvstore.hosts.records import MEMBER, Refused
from kvstore.hosts.registrar import read_copy
from kvstore.hosts.token import Token
from kvstore.up import membership
from kvstore.up.directory import HostDirectory
from kvstore.up.kinds import External, Given, Joining, Managed, Unmanaged, identify
from kvstore.up.managed import generation, join
from kvstore.up.parts import Parts
from kvstore.up.plan import Launch

STORED = Path(__file__).parents[2] / "compat/stored"
NO_FLAGS = membership.Request(None, "", "", 0, 0)


@pytest.fixture
def stored(tmp_path):
    """The directory with the four hosts of a cluster that 0.3.0 has founded."""
    with tarfile.open(STORED / "up-040c5237/4-host.tar.xz") as packed:
        packed.extractall(tmp_path)
    return tmp_path


@pytest.fixture
def members(monkeypatch):
    """What the members at the known addresses say."""

    async def ask_members(files, state):
        return descriptions

    descriptions = []
    monkeypatch.setattr(generation, "ask_members", ask_members)
    return descriptions


@pytest.fixture
def joins(monkeypatch):
    """The attempts to join, each of which finds the cluster unreachable."""

    async def attempt(files, wanted, timeout_s):
        attempts.append(wanted)
        raise join.Unavailable("no member responds")

    attempts = []
    monkeypatch.setattr(join, "attempt", attempt)
    return attempts


def start(path, token=None):
    """Prepares a start, and returns the names of the parts that would run."""
    launch = Launch(str(path))
    membership.settle(HostDirectory(path), replace(NO_FLAGS, token=token), launch)
    return [program.name for program in Parts(launch).programs()]


def token_of(stored, **changes):
    token = Token.parse(json.loads((stored / "expected.json").read_text())["token"])
    return replace(token, **{"role": MEMBER, "expires_s": int(time.time()) + 60} | changes)


@pytest.mark.parametrize(
    ("files", "kind"),
    [
        ({}, Unmanaged),
        ({"certs": ""}, Unmanaged),
        ({"identity": "", "setup-pending": ""}, Unmanaged),
        ({"identity": ""}, Joining),
        ({"host.json": '{"cluster": "uid"}', "certs": ""}, Joining),
        ({"host.json": '{"cluster": "uid", "id": "a"}', "certs": "", "setup-pending": ""}, Managed),
    ],
)
def test_the_files_decide_the_kind(tmp_path, files, kind):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert type(identify(tmp_path)) is kind
    given = Given()
    given.connection = {"endpoints": "gateway:2379"}
    assert type(identify(tmp_path, given)) is (External if kind is Unmanaged else kind)


def test_the_hosts_of_0_3_0_start_unchanged(stored, members):
    expected = json.loads((stored / "expected.json").read_text())
    for name, host_id in expected["hosts"].items():
        files = HostDirectory(stored / name).files
        before = {each: files.read(each) for each in ("host.json", "endpoints", "kvctl.yaml")}
        assert start(stored / name) == (["agent"] if name == "host4" else ["member", "agent"])
        assert files.state().id == host_id and before == {each: files.read(each) for each in before}
        cluster = read_copy(stored / "host1/hosts-copy.json").managed()
        assert not files.state().objection(cluster) and cluster.was_adopted
    assert Token.parse(expected["token"]).generation == 0


def test_a_restart_with_the_old_token_does_not_undo_a_removal(stored, members, joins):
    files = HostDirectory(stored / "host2").files
    files.write_state(replace(files.state(), member={}, member_id=0, role="plain"))
    assert start(files.path, token_of(stored, id=files.state().token)) == ["agent"]
    assert not joins and not files.read("join.json")
    start(files.path, token_of(stored, id="another"))
    assert len(joins) == 1 and files.read("join.json")


@pytest.mark.slow
@pytest.mark.parametrize("has_expired", [False, True])
def test_a_token_of_a_later_generation_stops_the_old_member(stored, members, joins, has_expired):
    files, seeds = HostDirectory(stored / "host2").files, ("https://10.77.0.9:2379",)
    assert start(files.path, token_of(stored, generation=1)) == ["member", "agent"]
    later = token_of(stored, generation=2, seeds=seeds)
    assert start(files.path, replace(later, expires_s=1) if has_expired else later) == ["agent"]
    assert tuple(files.endpoints()) == seeds and start(files.path) == ["agent"]
    assert len(list(files.path.glob("member.etcd*/member/wal/*.wal"))) == 1, "the data must be kept"
    assert files.has_member_data == has_expired, "the data must be set aside before the host joins"


def test_a_member_of_a_later_generation_stops_the_old_member_before_it_starts(stored, members):
    files = HostDirectory(stored / "host2").files
    members.append(Description("https://10.77.0.4:2379", 3, files.state().cluster, 1, 0))
    assert start(files.path) == ["member", "agent"]
    members.append(Description("https://10.77.0.2:2379", 1, files.state().cluster, 2, 0))
    assert start(files.path) == ["agent"] and files.endpoints() == ["https://10.77.0.2:2379"]


def test_a_token_of_another_cluster_stops_no_member(stored, members):
    with pytest.raises(Refused, match="another cluster"):
        start(stored / "host2", token_of(stored, generation=2, cluster_uid="other"))
    assert start(stored / "host2") == ["member", "agent"]


def test_a_member_does_not_run_while_a_recovery_is_unfinished(stored, members):
    (stored / "host1/member.etcd/recovery-pending").touch()
    assert start(stored / "host1") == ["agent"]
    assert "repeat `kvctl host recover`" in identify(stored / "host1").warnings()[0]


def test_a_start_without_the_network_keeps_the_address(stored, members):
    files = HostDirectory(stored / "host4").files
    files.write_state(replace(files.state(), address="192.0.2.1"))
    files.write_endpoints(["https://127.0.0.1:1"])  # The host has a route to it, but no member has responded.
    start(files.path)
    assert files.state().address == "192.0.2.1"


def test_an_interrupted_founding_is_not_continued_as_an_unmanaged_cluster(tmp_path):
    (tmp_path / "member.etcd/member").mkdir(parents=True)
    (tmp_path / "setup-pending").touch()
    with pytest.raises(Refused, match="pass --address again"):
        start(tmp_path)
