"""kvstore/member/server/startup/dns_bootstrap.py: the initial cluster from SRV records."""

import pytest

from kvstore.member.server.startup.dns_bootstrap import resolve_members
from kvstore.member.settings.config import ConfigError, load
from kvstore.shared import srv_records


@pytest.fixture(autouse=True)
def records(monkeypatch):
    def lookup(domain, name, role):
        assert (name, role) == ("east", "server")
        urls = ["http://127.0.0.1:2380", "http://127.0.0.2:2380"]
        return (urls, []) if domain == "here.test" else ([], ["_etcd-server._tcp: nothing"])

    monkeypatch.setattr(srv_records, "lookup", lookup)


def config(*flags):
    return load(["--name=n2", "--discovery-srv-name=east", *flags], {})


def test_member_gets_its_own_name_and_the_others_their_addresses():
    resolved = resolve_members(
        config("--discovery-srv=here.test", "--initial-advertise-peer-urls=http://127.0.0.2:2380")
    )
    resolved.check_initial_cluster()
    assert resolved.initial_cluster == {
        "127.0.0.1:2380": ("http://127.0.0.1:2380",),
        "n2": ("http://127.0.0.2:2380",),
    }


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--discovery-srv=gone.test"], "no member in DNS .*nothing"),
        (
            ["--discovery-srv=here.test", "--initial-advertise-peer-urls=http://127.0.0.3:2380"],
            "this member is not in DNS: none of http://127.0.0.1:2380, http://127.0.0.2:2380",
        ),
        (["--discovery-srv=here.test", "--initial-cluster=n2=http://localhost:2380"], "choose one"),
    ],
)
def test_errors(words, message):
    with pytest.raises(ConfigError, match=message):
        resolve_members(config(*words))
