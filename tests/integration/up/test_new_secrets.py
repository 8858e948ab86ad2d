"""`kvctl host recover --new-secrets`: old secrets are useless afterward, and data, sites and old backups survive."""

import contextlib
import itertools
import json
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography import x509

from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.client.sync import Client
from kvstore.hosts import vault
from kvstore.hosts.records import PRIVATE, HostsError
from kvstore.hosts.registrar import read_copy
from kvstore.services.certificates import keys, records
from kvstore.services.certificates.secret import Secret
from kvstore.up import layout
from kvstore.up.managed import kept_secrets
from tests.integration.kvctl.up_host import pids
from tests.support.programs import run_kvctl
from tools.launcher.pebble import running_pebble
from tools.launcher.ports import free_ports
from tools.launcher.programs import clean_environment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SITE, ARCHIVE_KEY = records.Site("shop.example", "ca"), "a7" * 32
KILLED_KVCTL = """
import itertools, os, signal, sys
from kvstore.cli.start import main
from kvstore.client import Client

last_step, steps = sys.argv.pop(1), itertools.count(1)

def kill_before(owner, name):
    original = getattr(owner, name)

    def step(*arguments, **options):
        # Temporary directories are hidden, and a kill at any of their files has the same effect.
        if owner is not os or ("/" in str(arguments[-1]) and "/." not in str(arguments[-1])):
            if last_step in (name, str(next(steps))):
                os.kill(os.getpid(), signal.SIGKILL)
        return original(*arguments, **options)

    setattr(owner, name, step)

for name in ("replace", "unlink"):
    kill_before(os, name)
for name in ("put", "delete", "txn", "compact"):
    kill_before(Client, name)
main()
"""


def recover(host, *flags):
    status, output, errors = run_kvctl(["host", "recover", f"--dir={host.directory}", *flags])
    return status, (output + errors).decode()


def replace_secrets(host, *flags):
    status, text = recover(host, "--new-secrets", *flags)
    assert status == 0, text
    return text


def is_killed(host, step, *flags):
    """Runs the command up to a step, which is a number or a function's name. Returns False if it finishes first."""
    words = ["host", "recover", f"--dir={host.directory}", "--new-secrets", *flags]
    command = [sys.executable, "-c", KILLED_KVCTL, str(step), *words]
    result = subprocess.run(command, env=clean_environment(), capture_output=True, check=False)
    assert result.returncode in (0, -9), result.stderr
    return result.returncode != 0


def admin(host):
    return Client(host.files.endpoints(), certs_dir=host.files.identity("admin"))


def proxy_secret(host):
    return Secret(host.files.read(layout.PROXY_SECRET).strip())


class Leak:
    """Stores a value and a site's keys on a running host, and remembers the host's secrets."""

    def __init__(self, host):
        self.host, self.secret, self.proxy_secret = host, host.files.secret(), proxy_secret(host)
        self.site_key = keys.new_key(self.proxy_secret)
        value = records.encode(records.Certificate("chain", self.site_key, self.proxy_secret.id))
        with admin(host) as client:
            client.put("greeting", "hello from before")
            for key in (
                SITE.key("issued"),
                SITE.key("orders"),
                records.account_key("ca"),
                records.supplied_key("a"),
            ):
                client.put(key, value)
            self.encrypted = [kv.value for kv in client.get(PRIVATE, prefix=True).kvs]

    def check_replaced(self):
        host, stored = self.host, records.Records()
        assert host.files.secret() != self.secret and proxy_secret(host) != self.proxy_secret
        assert self.secret in kept_secrets.read_all(host.files).values()
        copy = read_copy(host.directory / layout.RECORDS_COPY)
        assert (
            not copy.tokens and vault.proxy_secret(copy, host.files.secret()) == proxy_secret(host).password
        )
        for key, value in copy.values.items():
            with pytest.raises(HostsError):
                vault.unsealed(self.secret, key, value)

        with admin(host) as client:
            for kv in client.get(records.ROOT, prefix=True).kvs:
                stored.put(kv.key, kv.value, kv.mod_revision)
        site_key = keys.decrypt(stored.certificate(SITE).record.key, proxy_secret(host))
        assert site_key.public_key() == keys.decrypt(self.site_key, self.proxy_secret).public_key()
        assert stored.order(SITE).record.requested
        # Even without a site, the store names the only secret that it accepts.
        stored.delete(SITE.key("issued"))
        assert list(stored.secret_ids) == [proxy_secret(host).id]

        host.run("snapshot", "save", str(snapshot := host.folder / "later.db"))
        content = snapshot.read_bytes()
        assert b"hello from before" in content
        assert not [value for value in (*self.encrypted, self.site_key.encode()) if value in content]


def test_an_interrupted_replacement_is_completed_and_keeps_what_backups_need(hosts, tmp_path):
    host, key_file = hosts[0], tmp_path / "key"
    key_file.write_text(ARCHIVE_KEY)
    archive = {"KVSTORE_ARCHIVE_URL": f"file://{tmp_path}/archive", "KVSTORE_ARCHIVE_KEY_FILE": str(key_file)}
    host.launch(**archive, KVSTORE_ARCHIVE_RETENTION="365d").ready().token()
    acme = ["--acme-email=a@shop.example", "--acme-directory=https://127.0.0.1:1/"]
    host.run("host", "settings", *acme, "--acme-eab-kid=shop", f"--acme-eab-key-file={key_file}")
    host.run("certs", "create-client", "shop")
    assert b"already exists" in host.kvctl("certs", "create-client", "shop")[2]
    host.run("user", "add", "shop", "--no-password", "--preset=application=shop/")
    host.run("user", "grant-role", proxy_user := f"proxy-{host.files.state().id}", "root")
    leak, old_keys = Leak(host), host.files.keys()
    host.run("auth", "disable")
    host.process.stop()
    host.files.write_object(layout.NEW_KEYS, old_keys)
    host.files.remove(layout.ARCHIVE_KEY)  # A new host finds the key only in the data.

    assert is_killed(host, "compact")
    assert "repeat the command with --new-secrets" in recover(host)[1]
    text = replace_secrets(host)
    for line in (
        "host h1: 127.0.0.1",
        "acme-directory: https://127",
        "user shop: ",
        "readwrite on [shop/, shop0)",
    ):
        assert line in text
    assert not set(old_keys.values()) & set(host.files.keys().values())
    assert ARCHIVE_KEY in kept_secrets.read_all(host.files).values()
    assert "eab" not in host.files.read(layout.SETTINGS) and not host.files.read(layout.ACME_EAB_KEY)

    host.launch(**archive).ready()
    leak.check_replaced()
    assert "root" not in host.run("user", "get", proxy_user) and "true" in host.run("auth", "status")
    host.run("certs", "create-client", "shop")
    with Client(host.files.endpoints(), certs_dir=host.directory / "certs/clients/shop") as client:
        client.put("shop/order", "paid")
    assert "KVSTORE_ARCHIVE_URL" not in Path(f"/proc/{pids(host.process)['member']}/environ").read_text()
    assert b"need an archive" in host.kvctl("host", "settings", "--archive-retention=1d")[2]
    assert "365d" in host.run("host", "settings", f"--archive=file://{tmp_path}/new-archive")


@pytest.mark.deep
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("has_backup", [False, True])
def test_the_command_can_be_repeated_after_a_kill_at_every_step(hosts, tmp_path, has_backup):
    host, url = hosts[0], f"file://{tmp_path}/archive"
    leak = Leak(host.launch(f"--archive={url}").ready())
    revision = json.loads(host.run("get", "greeting", "-wjson"))["header"]["revision"]

    def is_archived():
        rows = json.loads(host.kvctl("archive", "list", url, "-wjson")[1] or "[]")
        return any((row["lastRevision"] or 0) >= revision for row in rows)

    host.wait(is_archived)
    host.process.stop()
    saved = shutil.copytree(
        host.directory, tmp_path / "saved", symlinks=True, ignore=shutil.ignore_patterns("*.sock")
    )
    flags = [f"--from={url}"] if has_backup else []
    for step in itertools.count(1):
        shutil.rmtree(host.directory)
        shutil.copytree(saved, host.directory, symlinks=True)
        if not is_killed(host, step, *flags):
            break
        replace_secrets(host, *flags)
        host.launch().ready()
        leak.check_replaced()
        host.process.stop()
    assert step > 20


@pytest.mark.deep
def test_a_site_keeps_its_certificate_until_it_has_one_with_a_new_key(hosts, tmp_path):
    first, second, *_ = hosts
    [port] = free_ports(1)

    def launch_proxy(token):  # With RES_OPTIONS, glibc sends no DNS query.
        second.launch(
            f"--listen-https=127.0.0.1:{port}", proxy=True, KVCTL_JOIN=token, RES_OPTIONS="attempts:0"
        )

    def served_key():
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", port), 5) as plain,
            pebble.client_context().wrap_socket(plain, server_hostname=SITE.name) as connection,
        ):
            return x509.load_der_x509_certificate(connection.getpeercert(True)).public_key()
        return None

    with running_pebble(tmp_path, second.http_port) as pebble:
        launch_proxy(first.launch(*pebble.flags).ready().token("--member"))
        first.run("put", claim_key("shop", parse_route(SITE.name)).decode(), CLAIM_VALUE.decode())
        old_key, old_secret = second.wait(served_key), first.files.secret()
        first.run("host", "settings", "--acme-email=a@shop.example", "--acme-directory=https://127.0.0.1:1/")
        second.process.stop(), first.process.stop()
        replace_secrets(first)
        token = first.launch().ready().token()

        first.process.stop()  # The agent has to finish this join, while the proxy runs with the old secret.
        launch_proxy(token)
        assert second.wait(served_key) == old_key
        first.launch().ready()
        second.wait(lambda: proxy_secret(second) == proxy_secret(first))
        second.wait(lambda: proxy_secret(first).id in second.files.read("proxy/certificates.json"))
        assert second.wait(served_key) == old_key
        assert list(kept_secrets.read_all(second.files).values()) == [old_secret]
        first.run("host", "settings", *pebble.flags)
        second.wait(lambda: served_key() not in (None, old_key))
