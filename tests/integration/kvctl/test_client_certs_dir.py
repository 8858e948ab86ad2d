"""A client's certificate directory, against a member that requires client certificates."""

import contextlib
import shutil
import sys

import pytest

from kvstore.client import ClientError, Tls
from kvstore.client.sync import Client
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import member_flags
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.waiting import wait_for


def install(directory, authority, pair):
    directory.mkdir(exist_ok=True)
    for source, name in (authority.cert, "ca.crt"), (pair.cert, "client.crt"), (pair.key, "client.key"):
        shutil.copy(source, directory / name)
    return directory


def try_read(client):
    with contextlib.suppress(ClientError):  # The client backs off after the failed connection.
        return client.value("a")


def test_kvctl_and_python_connect_and_use_renewed_files(tmp_path):
    authority = Authority(tmp_path / "ca", days=365)  # kvctl warns about a certificate that expires soon
    endpoint, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = member_flags("a", tmp_path / "data", f"https://{endpoint}", f"http://{peer}", f"a=http://{peer}")
    flags += [*authority.issue("member").flags(), "--client-cert-auth", f"--trusted-ca-file={authority.cert}"]
    member = Process("a", endpoint, [sys.executable, "-m", "kvstore", *flags], tmp_path / "log")
    member.start()
    try:
        directory = install(tmp_path / "alice", authority, authority.issue("first", cn="alice"))
        with Client(endpoint, certs_dir=directory, timeout_s=30) as client:
            client.put("a", "1")
        variables = {"KVCTL_CERTS_DIR": str(directory), "KVCTL_ENDPOINTS": endpoint}
        assert run_kvctl(["get", "a"], variables=variables) == (0, b"a\n1\n", b"")
        (tmp_path / "config").write_text(
            f"contexts:\n  a:\n    endpoints: {endpoint}\n    certs-dir: alice\n"
        )
        variables = {"KVCTL_CONFIG": str(tmp_path / "config")}
        assert run_kvctl(["get", "a", "--context=a"], variables=variables) == (0, b"a\n1\n", b"")

        install(directory, authority, authority.issue("old", cn="alice", expired=True))
        with Client(endpoint, certs_dir=directory, wait_for_endpoints=False) as client:
            with pytest.raises(ClientError, match="certificate"):
                client.value("a")
            install(directory, authority, authority.issue("new", cn="alice"))
            assert wait_for(lambda: try_read(client), "a read with the renewed certificate") == b"1"
    finally:
        member.close()


@pytest.mark.parametrize(
    "command", ["get a", "announce web --address 127.0.0.1:1", "route dns --zone test --listen 127.0.0.1:0"]
)
def test_a_missing_file_or_a_conflict_is_one_line(tmp_path, command):
    (tmp_path / "ca.crt").touch()
    words = [*command.split(), "--endpoints=127.0.0.1:1", f"--certs-dir={tmp_path}"]
    for extra_flags, message in ([], b"has no client.crt"), (["--cert=x"], b"cannot be combined with --cert"):
        status, _, err = run_kvctl(words + extra_flags)
        assert status != 0 and message in err and err.count(b"\n") == 1


def test_python_rejects_a_missing_directory_and_a_conflict(tmp_path):
    with pytest.raises(ValueError, match="missing: no such file"):
        Client(certs_dir=tmp_path / "missing")
    with pytest.raises(ValueError, match="certs_dir or tls"):
        Client(certs_dir=tmp_path, tls=Tls())
