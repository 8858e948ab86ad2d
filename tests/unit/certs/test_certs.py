"""kvctl certs: the files that it writes, what it rejects, and CA rotations that are interrupted."""

import asyncio
import contextlib
import errno
import itertools
import json
import logging
import os
import random
import shutil
import ssl
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from kvstore.certs import files, revocation, settings, undo
from kvstore.certs.directory import Directory
from kvstore.client import tls
from tests.support.programs import run_kvctl

STAGES = ("start", "reissue", "finish")


def kvctl(words):
    status, out, err = run_kvctl(words)
    return status, out.decode(), err.decode()


def certs(words):
    status, out, err = kvctl(["certs", *words.split()])
    assert status == 0, err
    return out


def rows_by_name(words=""):
    """Returns the rows of `kvctl certs list`, by name."""
    return {row["name"]: row for row in json.loads(certs(f"list -w json {words}"))}


def contents():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def changed_by(words):
    """Runs a `kvctl certs` command, and returns the files that it changed, except issued.json."""
    before = contents()
    certs(words)
    return {path for path, content in contents().items() if before.get(path) != content} - {
        "certs/issued.json"
    }


def connects(client, server):
    """Returns whether a client directory and a member directory accept each other, by OpenSSL's strict rules."""
    sides, pipes = [], [ssl.MemoryBIO(), ssl.MemoryBIO()]
    for path, kind, protocol in (
        (f"{client}/clients/root", "client", ssl.PROTOCOL_TLS_CLIENT),
        (f"{server}/members/n1", "member", ssl.PROTOCOL_TLS_SERVER),
    ):
        context = ssl.SSLContext(protocol)
        context.verify_mode, context.verify_flags = ssl.CERT_REQUIRED, ssl.VERIFY_X509_STRICT
        context.load_verify_locations(f"{path}/ca.crt")
        context.load_cert_chain(f"{path}/{kind}.crt", f"{path}/{kind}.key")
        sides.append(context.wrap_bio(*pipes, kind == "member", None if kind == "member" else "10.0.0.1"))
        pipes.reverse()
    try:
        for side in sides * 2:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError:
        return False
    return all(side.getpeercert() for side in sides)


@pytest.fixture(autouse=True)
def initialized(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    certs("init n1=10.0.0.1,N1.example.com")


def test_files_and_modes():
    member = [f"members/n1/{name}" for name in ("ca.crt", "member.crt", "member.key", "member.env")]
    client = [f"clients/root/{name}" for name in ("ca.crt", "client.crt", "client.key", "client.env")]
    assert set(contents()) == {
        f"certs/{name}" for name in ("ca.crt", "ca.key", "issued.json", *member, *client)
    }
    assert {path.stat().st_mode & 0o777 for path in Path().rglob("*.key")} == {0o600}
    assert rows_by_name()["n1"]["hosts"] == ["10.0.0.1", "n1.example.com", "localhost", "127.0.0.1", "::1"]
    assert connects("certs", "certs")


def test_a_member_named_root_is_not_the_user_root():
    certs("create-member root=10.0.0.2")
    assert (
        "CN=" not in Directory(Path("certs")).holder("member", "root").certificate().subject.rfc4514_string()
    )
    assert "members/root, clients/root" in kvctl(["certs", "renew", "root"])[2]
    assert changed_by("renew clients/root") == {"certs/clients/root/client.crt"}


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("init 10.0.0.9", "already has members"),
        ("init --dir new a=10.0.0.1 b=10.0.0.1", 'host "10.0.0.1" is given twice'),
        ("init --dir new a=10.0.0.1 a=10.0.0.2", 'member "a" is given twice'),
        ("init --dir new a b c d e f g h", "at most 7"),
        ("init --dir new a --peer-port 2379", "must differ"),
        *(
            (f"init --dir new {host}", "invalid host")
            for host in ("a:2379", "0.0.0.0", "10.0.0.256", "n=", "é")
        ),
        ("init --dir certs/members/n1 a", "ca.key does not exist"),
        ("create-ca --dir certs/members/n1/inner", "must not contain the CA key"),
        ("create-ca", "already has a CA"),
        ("create-ca --dir certs/ca.crt", "certs/ca.crt: File exists"),
        ("create-member ../x=a", "invalid member name"),
        ("create-member n2=b n1=a", "already exists"),
        ("create-client alice root", "already exists"),
        ("create-client ../alice", "invalid user name"),
        (f"create-client {'é' * 33}", "invalid user name"),
        ("create-client alice --valid-for 90", "expected a duration"),
        ("create-client alice --dir new", "has no CA"),
        ("renew n1 n9", 'no certificate named "n9"'),
        ("renew --dir certs/members/n1", "ca.key does not exist"),
        ("renew --certs-dir other", "takes --dir"),
        ("list --dir new", "has no CA"),
        ("rotate-ca reissue", "no rotation is in progress"),
        ("rotate-ca finish", "no rotation is in progress"),
    ],
)
def test_a_rejected_command_changes_nothing(words, error):
    before = contents()
    status, _, err = kvctl(["certs", *words.split()])
    assert status != 0 and error in err
    assert contents() == before


def test_renewal_replaces_keys_only_on_request():
    before = rows_by_name()["n1"]
    assert changed_by("renew --valid-for 500d") == {
        "certs/members/n1/member.crt",
        "certs/clients/root/client.crt",
    }
    assert (
        rows_by_name()["n1"]["hosts"] == before["hosts"]
        and rows_by_name()["n1"]["expires"] > before["expires"]
    )
    assert changed_by("renew n1 --new-key") == {"certs/members/n1/member.crt", "certs/members/n1/member.key"}
    assert connects("certs", "certs")


def test_a_certificate_from_another_ca_is_not_renewed():
    certs("init --dir other a")
    shutil.copytree("other/clients/root", "certs/clients/alice")
    assert "was not issued by the CA" in kvctl(["certs", "renew"])[2]
    assert "unknown CA" in [row["status"] for row in json.loads(certs("list -w json"))]


def test_list_reports_problems():
    certs("create-client soon damaged mixed --valid-for 29d")
    Path("certs/clients/damaged/client.crt").write_text("x")
    shutil.copy("certs/clients/root/client.key", "certs/clients/mixed")
    statuses = {
        name: row["status"].partition(":")[0]
        for name, row in rows_by_name().items()
        if row["kind"] == "client"
    }
    assert statuses == {
        "root": "ok",
        "soon": "expires soon",
        "damaged": "unreadable",
        "mixed": "key does not match",
    }
    assert rows_by_name("--dir certs/members/n1")["n1"]["status"] == "ok"


def test_no_certificate_outlives_the_ca():
    status, _, err = kvctl(["certs", "renew", "--valid-for", "9999d"])
    assert status == 0 and "Warning: the CA expires" in err
    assert len({row["expires"] for row in rows_by_name().values()}) == 1


def test_an_expired_ca_issues_nothing_but_can_be_rotated():
    Directory(Path("old")).create_ca(timedelta(minutes=-1))
    assert "the CA expired" in kvctl("certs create-client a --dir old".split())[2]
    for stage in STAGES:
        certs(f"rotate-ca {stage} --dir old")
    certs("create-client a --dir old")
    assert [row["status"] for row in rows_by_name("--dir old").values()] == ["ok", "ok"]


def test_hosts_that_are_one_stage_apart_accept_each_other():
    shutil.copytree("certs", "0")
    for number, stage in enumerate(STAGES, 1):
        certs(f"rotate-ca {stage}")
        shutil.copytree("certs", str(number))
    for client, server in itertools.product(range(4), repeat=2):
        assert connects(client, server) == (abs(client - server) <= 1), (client, server)


def test_stages_cannot_be_skipped_and_include_new_users():
    certs("rotate-ca start")
    assert changed_by("rotate-ca start") == set()
    assert "reissue` first" in kvctl("certs rotate-ca finish".split())[2]
    certs("create-client early")
    certs("rotate-ca reissue")
    assert changed_by("rotate-ca reissue") == set()
    assert "not finished" in kvctl("certs rotate-ca start".split())[2]
    certs("create-client late")
    certs("rotate-ca finish")
    assert [row["status"] for row in rows_by_name().values()] == ["ok"] * 5


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "writes"), [("start", 4), ("reissue", 5), ("finish", 3)])
def test_an_interrupted_stage_can_be_repeated(stage, writes, monkeypatch):
    old_ca = Path("certs/ca.crt").read_bytes()
    for earlier in STAGES[: STAGES.index(stage)]:
        certs(f"rotate-ca {earlier}")
    write = files.write
    for successful_writes in range(writes):
        shutil.copytree("certs", copy := f"copy{successful_writes}")
        remaining_writes = iter(range(successful_writes))

        def failing_write(*arguments, remaining_writes=remaining_writes, **keywords):
            if next(remaining_writes, None) is None:
                raise OSError(28, os.strerror(28))
            write(*arguments, **keywords)

        with monkeypatch.context() as patch:
            patch.setattr(files, "write", failing_write)
            patch.setattr(undo._Journal, "undo", lambda journal: None)  # A killed command undoes nothing.
            assert "No space left" in kvctl(["certs", "rotate-ca", stage, "--dir", copy])[2]
        is_between_key_and_certificate = stage == "reissue" and successful_writes in (2, 4)
        assert is_between_key_and_certificate or connects(copy, copy)
        if stage != "finish":
            assert kvctl(["certs", "rotate-ca", STAGES[STAGES.index(stage) + 1], "--dir", copy])[0] == 1
        for remaining in STAGES[STAGES.index(stage) :]:
            certs(f"rotate-ca {remaining} --dir {copy}")
        assert connects(copy, copy) and old_ca not in Path(copy, "members/n1/ca.crt").read_bytes()


def test_a_rotation_replaces_every_key():
    keys = {path: path.read_bytes() for path in Path().rglob("*.key")}
    for stage in STAGES:
        certs(f"rotate-ca {stage}")
    assert len(keys) == 3 and all(path.read_bytes() != key for path, key in keys.items())


def test_only_a_renewal_by_name_extends_a_short_term_certificate():
    certs("create-client expired short --valid-for 2d")
    directory = Directory(Path("certs"))
    directory.renew(directory.find(["expired", "n1"]), timedelta(minutes=-1))
    status, _, err = kvctl(["certs", "list"])
    assert status == 1 and "expired: member n1, client expired" in err
    assert "certs renew clients/expired" in kvctl(["certs", "renew"])[2]
    assert "expired: client expired;" in kvctl(["certs", "list"])[2]
    certs("rotate-ca start")
    assert "would revive" in kvctl("certs rotate-ca reissue".split())[2]
    certs("renew expired")
    certs("rotate-ca reissue")
    assert [rows_by_name()[name]["status"] for name in ("expired", "short", "n1")] == [
        "ok",
        "expires soon",
        "ok",
    ]


@pytest.mark.parametrize("seed", range(3))
def test_a_revocation_covers_exactly_the_earlier_certificates(seed):
    rng, directory = random.Random(seed), Directory(Path("certs"))
    holder, revoked, valid = directory.holder("client", "web"), [], []
    for _ in range(15):
        step = rng.choice(["renew web", "renew web --new-key", "delete", "revoke"])
        if step == "revoke" and valid:
            plan = revocation.plan(directory, ["web"], keeps_current=False)
            revocation.record(directory, plan, keeps_current=False)
            revoked, valid = revoked + valid, []
        elif step == "delete":
            shutil.rmtree(holder.path, ignore_errors=True)
        elif step != "revoke":
            certs(step if holder.path.exists() else "create-client web")
            valid.append(holder.certificate())
        revocations = directory.ledger().revocations()
        assert [
            certificate for certificate in revoked + valid if revocation.is_revoked(certificate, revocations)
        ] == revoked


@pytest.mark.slow
@pytest.mark.parametrize("chain", ["issuing.crt root.crt", "root.crt issuing.crt", "issuing.crt"])
def test_an_intermediate_ca_is_not_a_rotation(chain):
    shutil.rmtree("certs")
    script = f"""
        mkdir certs; new="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 999"
        new="$new -addext keyUsage=critical,keyCertSign"
        openssl req -x509 $new -keyout root.key -out root.crt -subj /CN=Root
        openssl req -x509 $new -keyout certs/ca.key -out issuing.crt -subj /CN=Issuing -CA root.crt -CAkey root.key
        cat {chain} >certs/ca.crt"""
    subprocess.run(["sh", "-ec", script], check=True, capture_output=True)
    certs("init n1=10.0.0.1")
    certs("renew")
    assert kvctl(["certs", "list"])[::2] == (0, "")
    assert "no rotation is in progress" in kvctl("certs rotate-ca finish".split())[2]
    shutil.copytree("certs", "only-root")
    for path in Path("only-root").rglob("ca.crt"):
        shutil.copy("root.crt", path)
    assert connects("only-root", "only-root")
    for stage in STAGES:
        certs(f"rotate-ca {stage}")
    assert len(Directory(Path("certs")).trusted()) == 1 and connects("certs", "certs")


def test_a_client_warns_before_and_after_its_certificate_expires(caplog, monkeypatch):
    monkeypatch.setattr(tls, "EXPIRY_CHECK_S", 0.01)
    monkeypatch.setattr(tls, "_log", lambda: logging.getLogger(__name__))  # kvctl changes its logger
    directory = Directory(Path("certs"))

    async def run():
        context = tls.TlsContext(tls.from_directory("certs/clients/root"))
        context.current()
        assert not caplog.messages
        for count, period in enumerate((timedelta(days=2), timedelta(minutes=-1)), 1):
            directory.renew(directory.find(["root"]), period)
            while len(caplog.messages) < count:  # noqa: ASYNC110 - the timer must notice without a new connection
                await asyncio.sleep(0.01)
            context.current()

    asyncio.run(asyncio.wait_for(run(), 30))
    before, after = caplog.messages
    assert '"root"' in before and "expires at" in before and "expired at" in after


def test_a_client_keeps_its_pair_until_both_new_files_have_arrived():
    shutil.copytree("certs/clients/root", "host")
    context = tls.TlsContext(tls.from_directory("host"))
    for order in itertools.permutations(("client.key", "client.crt")):
        old = context.current()
        certs("renew root --new-key")
        for name, is_complete in zip(order, (False, True), strict=True):
            shutil.copy(f"certs/clients/root/{name}", "host")
            assert (context.current() is not old) == is_complete


def test_only_valid_for_brings_an_expiry_forward():
    certs("init n1=10.0.0.1 --dir long --valid-for 3000d")
    before = rows_by_name("--dir long")
    for words in ("renew", "renew n1 root", *(f"rotate-ca {stage}" for stage in STAGES)):
        certs(f"{words} --dir long")
        assert all(
            rows_by_name("--dir long")[name]["expires"] >= before[name]["expires"] for name in ("n1", "root")
        )
    certs("renew n1 --dir long --valid-for 90d")
    assert rows_by_name("--dir long")["n1"]["expires"] < before["n1"]["expires"]


def tree():
    """Returns every path below the working directory, with its mode and content."""
    return {path: (path.stat().st_mode, path.is_file() and path.read_bytes()) for path in Path().rglob("*")}


@pytest.mark.parametrize(
    ("stages", "command"),
    [
        (0, "init n1=10.0.0.1 n2=10.0.0.2 --dir new/certs"),
        (0, "create-ca --dir new"),
        (0, "create-member n2=10.0.0.2 n3=10.0.0.3"),
        (0, "create-client alice bob"),
        (0, "renew --new-key"),
        *((number, f"rotate-ca {stage}") for number, stage in enumerate(STAGES)),
    ],
)
def test_a_command_that_fails_at_any_write_has_changed_nothing(stages, command, monkeypatch):
    for stage in STAGES[:stages]:
        certs(f"rotate-ca {stage}")
    before, write_file = tree(), files.write_file
    for successful_writes in itertools.count():
        remaining_writes = iter(range(successful_writes))

        def failing_write(*arguments, remaining_writes=remaining_writes, **keywords):
            if next(remaining_writes, None) is None:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            write_file(*arguments, **keywords)

        monkeypatch.setattr(files, "write_file", failing_write)
        status, out, err = kvctl(["certs", *command.split()])
        if status == 0:
            break
        assert (out, "No space left" in err, "Warning" in err, tree()) == ("", True, False, before)
    assert successful_writes > 1 and tree() != before


def deny(monkeypatch, directory):
    """Makes a directory behave as if it belonged to another user. Modes would not stop root."""
    for module, name in ((settings, "exists"), (files, "write_file")):
        function = getattr(module, name)

        def guarded(path, *arguments, function=function, **keywords):
            if Path(directory) in path.parents:
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
            return function(path, *arguments, **keywords)

        monkeypatch.setattr(module, name, guarded)


@pytest.mark.parametrize("foreign", ["members/n1", "members/n2", "clients/root"])
def test_a_client_is_created_although_a_directory_belongs_to_another_user(foreign, monkeypatch):
    certs("init n1=10.0.0.1 n2=10.0.0.2 --dir two")
    deny(monkeypatch, f"two/{foreign}")
    certs("create-client alice --dir two")
    assert (
        "=https://10.0.0.1:2379,https://10.0.0.2:2379\n" in Path("two/clients/alice/client.env").read_text()
    )


def test_no_client_is_created_if_no_member_s_settings_can_be_read(monkeypatch):
    before = tree()
    deny(monkeypatch, "certs/members/n1")
    status, _, err = kvctl(["certs", "create-client", "alice"])
    assert (status, "member.env: Permission denied" in err, tree()) == (1, True, before)
