"""A managed host's files survive crashes, and a change restarts only the parts that it affects."""

import itertools
import os
from dataclasses import replace
from unittest import mock

from kvstore.services.readiness.docker.address import Site
from kvstore.up.agent.shared_process import describe_host
from kvstore.up.files import HostFiles
from kvstore.up.layout import HOLD_VARIABLE
from kvstore.up.managed import settings
from kvstore.up.managed.state import HostState
from kvstore.up.plan import Launch
from kvstore.up.planner import Planner

STATE = HostState(
    "uid", "id", "web-1a2b", "10.0.0.1", member={"ETCD_LISTEN_CLIENT_URLS": "https://10.0.0.1:2379"}
)


def test_an_interrupted_renewal_leaves_all_old_or_all_new_files(tmp_path):
    files, rename = HostFiles(tmp_path), os.replace

    def write(text):
        contents = dict.fromkeys(("host", "member"), text)
        files.write_identities(contents, contents, text)

    def found():
        return [path.read_text() for path in tmp_path.glob("identity/*/*")]

    write("old")
    for allowed in itertools.count():
        with mock.patch(
            "os.replace", wraps=rename, side_effect=[mock.DEFAULT] * allowed + [OSError(5, "crash")]
        ):
            try:
                write("new")
                break
            except OSError:
                assert found() == ["old"] * 6
    assert allowed > 6 and found() == ["new"] * 6 and len(os.listdir(tmp_path)) == 2


def test_a_change_restarts_only_the_affected_part(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.up.podman.find_engine", lambda: "")
    files, launch = HostFiles(tmp_path), Launch(str(tmp_path))
    launch.proxy_flags, launch.has_https_flag, launch.sockets = (
        ["--listen-https=:1"],
        True,
        {"listen_https": [99]},
    )
    launch.engine, launch.awaited_path = "unix://docker.sock", str(tmp_path / "docker.sock")
    files.write("cluster.secret", "0" * 64)
    files.write_state(STATE)
    planner = Planner(launch)
    assert planner.changes().keys() == {"member", "agent", "proxy"}
    files.write_state(replace(STATE, issuer="new"))
    assert planner.changes() == {}
    for value in ("first", "second"):
        settings.save(files, {"acme_email": "a@shop.example", "acme_cacert": value})
        (proxy,) = planner.changes().values()
        assert "--acme-email=a@shop.example" in proxy.command and proxy.sockets[:-1] == [99]
        settings.save_archive(files, {"url": "s3://bucket", "key": value, "AWS_ACCESS_KEY_ID": "fake"})
        (member,) = planner.changes().values()
        assert member.environment["AWS_ACCESS_KEY_ID"] == "fake"
        assert files.read(member.environment["KVSTORE_ARCHIVE_KEY_FILE"]).split() == [value, "0" * 64]
    (tmp_path / "docker.sock").touch()
    assert planner.changes() == {"agent": None, "announcer": mock.ANY}
    (tmp_path / "docker.sock").unlink()
    files.write_state(replace(STATE, member={}))
    assert planner.changes() == {"member": None}
    files.write_state(replace(STATE, member={}, address="10.0.0.2"))
    assert planner.changes().keys() == {"announcer"}


def test_the_announcer_gets_a_hold_time_only_if_the_launch_has_one(tmp_path):
    HostFiles(tmp_path).write_state(STATE)
    launch = Launch(str(tmp_path))
    launch.engine = "unix://docker.sock"
    assert HOLD_VARIABLE not in Planner(launch).changes()["announcer"].environment
    launch.hold_s = 0.0
    assert Planner(launch).changes()["announcer"].environment[HOLD_VARIABLE] == "0.0"


def test_the_announcer_uses_the_name_and_address_of_the_host(tmp_path):
    HostFiles(tmp_path).write_state(STATE)
    describe_host(tmp_path, site := Site(name="web"))
    assert (site.instance_id("shop"), site.host) == ("web-1a2b:shop", "10.0.0.1")
