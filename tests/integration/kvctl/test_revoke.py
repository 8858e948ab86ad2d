"""`kvctl certs revoke` and `kvctl certs status` against running members.

A holder is the directory with the certificate and key of one user or member."""

import asyncio
import errno
import json
import os
import shutil
import socket
import ssl
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from kvstore import client as aio
from kvstore.certs import files as certs_files
from kvstore.certs import settings
from kvstore.certs.directory import Directory
from kvstore.client.rpc.caller import Caller
from tests.support.programs import run_kvctl
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVSTORE, clean_environment, program_path
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow
FIRST_HOST, SECOND_HOST = "127.0.0.1", "127.0.0.2"


class Site:
    """A cluster with authentication. Each member reads a copy of its certificate directory, as on a separate host."""

    def __init__(self, request):
        self._request = request
        self.directory = Directory(Path("certs"))
        self.port, self.peer_port = free_ports(2)
        self.members = {}
        init = f"certs init {FIRST_HOST} --client-port={self.port} --peer-port={self.peer_port}"
        assert run_kvctl(init.split())[0] == 0
        self.start(FIRST_HOST)
        self.kvctl("user add root --no-password")
        self.kvctl("auth enable")

    def kvctl(self, line, status=0, *, holder="certs/clients/root", host=FIRST_HOST):
        """Returns stdout followed by stderr. Any exit status is accepted if `status` is None."""
        is_local = line.startswith("certs") and line.split()[1] not in ("revoke", "status")
        connection = [] if is_local else [f"--endpoints={host}:{self.port}", f"--certs-dir={holder}"]
        code, *streams = run_kvctl([*connection, *line.split()])
        text = b"".join(streams).decode()
        assert status in (code, None), text
        return text

    def copy(self, *hosts):
        for host in hosts:
            shutil.copytree(f"certs/members/{host}", f"hosts/{host}", dirs_exist_ok=True)

    def start(self, host):
        self.copy(host)
        variables = settings.read(self.directory.holder("member", host))
        variables |= {"ETCD_CERTS_DIR": f"hosts/{host}", "ETCD_DATA_DIR": f"{host}.etcd"}
        flags = [f"--{key[5:].lower().replace('_', '-')}={value}" for key, value in variables.items()]
        member = self.members[host] = Process(host, "", [*KVSTORE, *flags], Path(f"{host}.log").absolute())
        member.start()
        self._request.addfinalizer(member.close)
        member.wait_output("ready to serve client requests")

    def add_user(self, name):
        """Creates a user who may write every key, and keeps a copy of the certificate under the user's name."""
        self.kvctl(f"certs create-client {name}")
        self.kvctl(f"user add {name} --no-password")
        self.kvctl(f"role add {name}")
        self.kvctl(f"role grant-permission {name} readwrite \x01 --from-key")
        self.kvctl(f"user grant-role {name} {name}")
        shutil.copytree(f"certs/clients/{name}", name)

    def connect(self, holder, port, kind="client"):
        context = ssl.create_default_context(cafile="certs/ca.crt")
        context.load_cert_chain(f"{holder}/{kind}.crt", f"{holder}/{kind}.key")
        connection = context.wrap_socket(
            socket.create_connection((FIRST_HOST, port), 30), server_hostname=FIRST_HOST
        )
        self._request.addfinalizer(connection.close)
        return connection


def response(connection):
    """Sends an HTTP request, and returns the first bytes of the response, or nothing if the connection is closed."""
    try:
        connection.sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
        return connection.recv(4096)
    except ConnectionError, ssl.SSLError:
        return b""


@pytest.fixture
def site(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    return Site(request)


def test_every_certificate_of_a_user_is_rejected_and_a_later_one_works(site):
    site.add_user("web")
    site.kvctl("certs renew web --new-key")
    shutil.copytree("certs/clients/web", "renewed")
    Path("certs/issued.json").unlink()  # Earlier releases kept no record.
    connection, bystander = site.connect("web", site.port), site.connect("certs/clients/root", site.port)
    site.kvctl("put a b", holder="web")

    for _ in range(2):
        assert "Revoked all certificates of clients/web" in site.kvctl("certs revoke web")
    assert not Path("certs/clients/web").exists()
    # In this order, because an SSLSocket's broken pipe also fails the thread's next read of another (CPython 148594).
    assert b"200 OK" in response(bystander) and b"200 OK" not in response(connection)
    site.kvctl("user delete web")
    site.kvctl("user add web --no-password")
    site.kvctl("user grant-role web web")
    site.kvctl("certs create-client web")
    site.kvctl("del \x01 --from-key", holder="certs/clients/web")
    role = next(line for line in site.kvctl("role list").split() if "revoked" in line)
    assert "permission denied" in site.kvctl(f"role delete {role}", 1, holder="certs/clients/web")
    for holder in ("web", "renewed"):
        assert '"clients/web" has been revoked' in site.kvctl("put a c", 1, holder=holder)
    assert b"has been revoked" in response(site.connect("web", site.port))
    assert json.loads(site.kvctl("certs status -w json").splitlines()[0])[0]["revoked"] == ["clients/web"]


def test_other_clients_learn_of_the_revocation(site):
    site.add_user("web")

    async def watch():
        async with aio.Client(f"https://{FIRST_HOST}:{site.port}", certs_dir="web") as client:
            await client.put("a", "b")
            async for _ in client.watch("a", start_revision=1):
                await asyncio.to_thread(site.kvctl, "certs revoke web")

    with pytest.raises(aio.ClientError, match="revoked"):
        asyncio.run(asyncio.wait_for(watch(), 30))
    url = f"https://{FIRST_HOST}:{site.port}"
    files = ["--cacert", "web/ca.crt", "--cert", "web/client.crt", "--key", "web/client.key"]
    for command in (
        [program_path("etcdctl"), f"--endpoints={url}", *files, "get", "a"],
        ["curl", "-sS", "--noproxy", "*", "--fail-with-body", *files, f"{url}/health"],
    ):
        result = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), check=False)
        assert result.returncode and "has been revoked" in result.stdout + result.stderr


@pytest.mark.parametrize("failing", ["the ledger", "the settings", "the cluster"])
def test_a_failed_revocation_has_changed_nothing(site, failing, monkeypatch):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in Path("certs").rglob("*")}

    def write_file(path, *arguments, **keywords):
        if path.name == {"the ledger": "issued.json", "the settings": "client.env"}.get(failing):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        real_write_file(path, *arguments, **keywords)

    async def reject(*_, **__):
        raise aio.NoLeader("etcdserver: no leader")

    site.add_user("web")
    site.kvctl("certs create-member n2=127.0.0.2")
    before, real_write_file = contents(), certs_files.write_file
    with monkeypatch.context() as patch:
        patch.setattr(certs_files, "write_file", write_file)
        if failing == "the cluster":
            patch.setattr(Caller, "write", reject)
        site.kvctl("certs revoke web members/n2", 1)
    assert contents() == before
    assert "clients/web" not in site.kvctl("certs status")
    site.kvctl("put a b", holder="web")

    site.kvctl("certs revoke web members/n2")
    assert sorted(os.listdir("certs/clients")) == ["root"]
    assert "revoked" in site.kvctl("put a b", 1, holder="web")


def test_a_lost_root_key_is_revoked_without_a_lockout(site):
    shutil.copytree("certs/clients/root", "laptop")
    assert "would lock you out" in site.kvctl("certs revoke root", 1)
    assert "is a current member" in site.kvctl(f"certs revoke members/{FIRST_HOST}", 1)
    assert 'no record of a certificate named "wbe"' in site.kvctl("certs revoke wbe", 1)
    site.kvctl("certs init 127.0.0.8 --dir other")
    assert "no member at these endpoints trusts" in site.kvctl("certs revoke 127.0.0.8 --dir other", 1)
    site.kvctl("certs renew root")
    assert "no earlier key" in site.kvctl("certs revoke root --keep-current", 1)

    site.kvctl("certs renew root --new-key")
    assert "would lock you out" in site.kvctl("certs revoke root --keep-current", 1, holder="laptop")
    site.kvctl("certs revoke root --keep-current")
    assert "revoked" in site.kvctl("put a b", 1, holder="laptop")
    site.kvctl("certs status")


def test_the_settings_forget_a_removed_member_when_it_is_revoked(site):
    def settings_texts():
        return {path: path.read_text() for path in Path("certs").glob("*/*/*.env")}

    with_one_member = settings_texts()
    site.kvctl(f"host add {SECOND_HOST}")
    assert all(SECOND_HOST in text for text in settings_texts().values())
    (line,) = (line for line in site.kvctl("member list").splitlines() if SECOND_HOST in line)
    site.kvctl(f"member remove {line.partition(',')[0]}")
    assert "Copy the member and client directories" in site.kvctl(f"certs revoke members/{SECOND_HOST}")
    assert settings_texts() == with_one_member


def test_a_revocation_reaches_new_members_and_survives_restarts_and_rotations(site):
    site.add_user("web")
    site.kvctl("host add 127.0.0.3")
    assert "is a current member" in site.kvctl("certs revoke members/127.0.0.3", 1)
    assert "127.0.0.3" in site.kvctl("certs status", 1)
    shutil.copytree("certs/members/127.0.0.3", "old-host")
    site.kvctl("host move 127.0.0.3 127.0.0.2")
    peer = site.connect("old-host", site.peer_port, "member")
    assert b"200 OK" in response(site.connect("old-host", site.peer_port, "member"))
    site.kvctl("certs revoke web members/127.0.0.3")
    assert not response(peer) and not response(site.connect("old-host", site.peer_port, "member"))

    site.members[FIRST_HOST].stop()
    site.start(FIRST_HOST)
    site.start(SECOND_HOST)
    for host in (FIRST_HOST, SECOND_HOST):
        assert "revoked" in site.kvctl("get a", 1, holder="web", host=host)

    for stage, summary in (("start", "stage `start`"), ("reissue", "stage `reissue`"), ("finish", "agree")):
        site.kvctl(f"certs rotate-ca {stage}")
        site.copy(FIRST_HOST)
        errors = [line for line in site.kvctl("certs status", 1).splitlines() if line.startswith("Error")]
        assert errors and all(SECOND_HOST in line for line in errors)
        if stage == "reissue":  # The member keeps its old pair until both files have arrived.
            shutil.copy(f"certs/members/{SECOND_HOST}/member.key", f"hosts/{SECOND_HOST}")
            assert "cannot use its changed files" in site.kvctl("certs status", 1)
            site.kvctl("put a b", host=SECOND_HOST)
        site.copy(SECOND_HOST)
        assert summary in (output := site.kvctl("certs status")) and output.count("clients/web") == 2

    site.members[SECOND_HOST].stop()
    assert SECOND_HOST in site.kvctl("certs status --command-timeout=2s", 1)


def test_a_revocation_that_a_member_has_not_confirmed_is_not_reported_as_done(site):
    for host in (SECOND_HOST, "127.0.0.3"):
        site.kvctl(f"host add {host}")
        site.start(host)
        wait_for(lambda: "true" not in site.kvctl("member list"), "the promotion", 60)
    site.add_user("web")
    site.members[SECOND_HOST].stop()
    text = site.kvctl("certs revoke web --command-timeout=3s", 1)
    assert "not every member has confirmed" in text and SECOND_HOST in text
    site.start(SECOND_HOST)
    assert "revoked" in site.kvctl("get a", 1, holder="web", host=SECOND_HOST)


def test_status_names_the_repair_after_a_restore(site):
    site.add_user("web")
    shutil.copytree("certs", "backup")
    site.kvctl("certs revoke web")
    assert "clients/web is revoked" in site.kvctl("certs status --dir backup", 1)
    site.kvctl("certs create-client web")
    # A backup from before the revocation lacks the role in which the cluster stores the revocation.
    site.kvctl("role delete " + next(line for line in site.kvctl("role list").split() if "revoked" in line))
    assert "run `kvctl certs revoke --reapply`" in site.kvctl("certs status", 1)
    site.kvctl("certs revoke --reapply")
    site.kvctl("certs status")
    assert "revoked" in site.kvctl("get a", 1, holder="web")
    site.kvctl("get a", holder="certs/clients/web")


@pytest.mark.deep
def test_status_works_without_the_directory_of_the_ca(site):
    Path("certs").rename("elsewhere")
    assert "not compared with a CA" in site.kvctl("certs status", holder="elsewhere/clients/root")


def test_an_expired_user_is_named_by_status_and_in_the_log(site):
    site.kvctl("certs create-client temp --valid-for 2d")
    assert "Warning: certs/clients/temp: expires soon" in site.kvctl("certs status")
    site.directory.renew(site.directory.find(["temp"]), timedelta(minutes=-1))
    assert "certs/clients/temp: expired" in site.kvctl("certs status", 1)
    assert "has no CA" in site.kvctl("certs status --dir typo", 1)
    site.kvctl("get a", 1, holder="certs/clients/temp")
    site.members[FIRST_HOST].wait_output('certificate has expired (common name \\"temp\\")')
