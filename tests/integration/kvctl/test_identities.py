"""Each preset suffices for its job and allows nothing else, and client certificates identify HTTP users.

A preset is a predefined role that `kvctl user add --preset` grants."""

import http.client
import json
import re
import shlex
import ssl
import subprocess

import pytest

from tests.integration.console.browser import chromium
from tests.support.pages import ROOT
from tests.support.programs import run_kvctl
from tools.code_blocks import blocks
from tools.launcher.cluster import member_flags
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import program_path, require_program
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow
PRESETS_BY_USER = {
    "app": ["application=app/"],
    "announcer": ["announcer"],
    "web": ["announcer=web"],
    "router": ["router"],
    "traefik": ["router", "traefik"],
    "prometheus": ["prometheus"],
    "backup": ["backup"],
}
ACCESS_BY_KEY = {
    "app/a": ("app backup", "app"),
    "apple": ("backup", ""),
    "/kvstore/services/web/x": ("announcer web router traefik prometheus backup", "announcer web"),
    "/kvstore/services/web2/x": ("announcer router traefik prometheus backup", "announcer"),
    "/kvstore/routes/web/x": ("announcer web router traefik backup", "announcer web"),
    "/kvstore/routes/web2/x": ("announcer web router traefik backup", "announcer"),
    "traefik/http/x": ("traefik backup", "traefik"),
}
"""The users who may read each key, and the users who may write it."""


class Store:
    """A member with mutual TLS, whose clients are identified by their certificates."""

    def __init__(self, directory, port):
        self.directory, self.port = directory, port
        self.url = f"https://127.0.0.1:{port}"

    def flags(self, user):
        return [f"--endpoints={self.url}", f"--certs-dir={self.directory}/certs/clients/{user}"]

    def run(self, user, words):
        return run_kvctl([*self.flags(user), *words.split()])

    def output(self, user, words):
        status, output, errors = self.run(user, words)
        assert status == 0, errors
        return output.decode()

    def http(self, user, path, body=None, headers=None):
        files = self.directory / "certs/clients" / user
        context = ssl.create_default_context(cafile=files / "ca.crt")
        context.load_cert_chain(files / "client.crt", files / "client.key")
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=30)
        try:
            connection.request("POST" if body else "GET", path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode(), response.getheader("Kvstore-Certificate-User")
        finally:
            connection.close()


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    directory = tmp_path_factory.mktemp("identities")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        for words in (
            "init n1=127.0.0.1",
            *(f"create-client {user}" for user in (*PRESETS_BY_USER, "reader", "stranger")),
        ):
            assert run_kvctl(["certs", *words.split()])[0] == 0
    port, peer_port = free_ports(2)
    store, peer_url = Store(directory, port), f"https://127.0.0.1:{peer_port}"
    flags = member_flags("n1", directory / "data", store.url, peer_url, f"n1={peer_url}")
    flags += [f"--certs-dir={directory}/certs/members/n1", "--cors=*"]
    process = Process("member", store.url, [program_path("kvstore"), *flags], directory / "log")
    process.start()
    try:
        process.wait_output("ready to serve client requests")
        store.output("root", "user add root --no-password")
        store.output("root", "auth enable")
        for user, presets in PRESETS_BY_USER.items():
            store.output("root", f"user add {user} --no-password --preset {' --preset '.join(presets)}")
        yield store
    finally:
        process.close()


@pytest.fixture
def start(store, tmp_path, request):
    def start(user, words):
        command = [program_path("kvctl"), *store.flags(user), *words.split()]
        process = Process(user, "", command, tmp_path / f"{user}-{words.split()[1]}.log")
        process.start()
        request.addfinalizer(process.close)
        return process

    return start


@pytest.mark.parametrize("user", PRESETS_BY_USER)
def test_preset_allows_only_its_keys(store, user, tmp_path):
    for key, (readers, writers) in ACCESS_BY_KEY.items():
        assert (store.run(user, f"get {key}")[0] == 0) == (user in readers.split()), key
        assert (store.run(user, f"del {key}")[0] == 0) == (user in writers.split()), key
    for words in ("user list", f"user grant-role {user} root", "auth disable", "compaction 1", "defrag"):
        assert store.run(user, words)[0] != 0, words
    assert (store.run(user, f"snapshot save {tmp_path}/a.db")[0] == 0) == (user == "backup")


def test_snapshot_needs_both_the_backup_role_and_all_keys(store, tmp_path):
    save = f"snapshot save {tmp_path}/a.db"
    for words in ("user add reader --no-password", "role add all", "user grant-role reader all"):
        store.output("root", words)
    assert (
        run_kvctl([*store.flags("root"), "role", "grant-permission", "all", "read", "", "--prefix"])[0] == 0
    )
    assert store.run("reader", save)[0] != 0
    assert (
        run_kvctl([*store.flags("root"), "role", "revoke-permission", "kvstore:backup", "", "--prefix"])[0]
        == 0
    )
    store.output("root", "role grant-permission kvstore:backup read a --prefix")
    assert (
        run_kvctl([*store.flags("root"), "role", "grant-permission", "kvstore:backup", "read", "\0"])[0] == 0
    )
    assert store.run("backup", save)[0] != 0
    # Repeating the command restores whatever is missing.
    assert "already exists" in store.output("root", "user add backup --no-password --preset backup")
    store.output("backup", save)


def test_announcers_routers_and_prometheus_do_their_jobs(store, start, tmp_path):
    (port,) = free_ports(1)
    start("traefik", "route traefik")
    start("router", f"route builtin --listen 127.0.0.1:{port}")
    for user, service in (("web", "web"), ("announcer", "shop")):
        start(user, f"announce {service} --address 127.0.0.1:{port} --check none --route {service}.example")

    def is_stored(prefix, *texts):
        return all(text in store.output("root", f"get --prefix {prefix}") for text in texts)

    wait_for(lambda: is_stored("/kvstore/routes/", "web.example", "shop.example"), "the claims", 60)
    wait_for(lambda: is_stored("traefik/", "web.example", "shop.example"), "Traefik's keys", 60)
    status, text, _ = store.http("prometheus", "/prometheus/targets")
    assert (status, sorted(group["labels"]["service"] for group in json.loads(text))) == (
        200,
        ["shop", "web"],
    )

    def has_reports():
        return re.search(
            "kvstore_ready_to_routed_seconds_count [1-9]", store.http("prometheus", "/metrics")[1]
        )

    # Routers report only the instances that became ready after their start.
    start("announcer", f"announce later --address 127.0.0.1:{port} --check none")
    wait_for(has_reports, "a router's report", 60)
    for log in tmp_path.glob("*.log"):
        assert "permission" not in log.read_text()


def test_service_discovery_checks_the_certificate_user(store):
    assert store.http("app", "/prometheus/targets")[0] == 403
    assert store.http("stranger", "/prometheus/targets")[0] == 401
    assert store.http("prometheus", "/prometheus/targets", headers={"Sec-Fetch-Site": "cross-site"})[0] == 401


def test_certificate_identifies_the_user_only_for_the_members_own_pages(store):
    def put(user, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return store.http(user, "/v3/kv/put", '{"key": "YXBwL2E="}', headers)

    assert put("app", Origin=store.url)[::2] == (200, "app")
    assert put("router", Origin=store.url)[::2] == (403, "router")
    for status, text, user in (
        put("stranger", Origin=store.url),
        put("app", Origin="https://other.example"),  # although --cors allows every origin
        put("app", Origin="null"),
        put("app", Origin=store.url.replace("https", "http")),
        put("app", Origin=store.url, X_Forwarded_For="10.0.0.9"),
    ):
        assert (status, "user name is empty" in text, user) == (400, True, None)
    assert put("app")[0] == 400  # as in etcd
    assert put("app", Origin=store.url, Authorization="wrong")[0] == 401


@pytest.mark.parametrize("preset", ["", "root", "application", "application=", "announcer=a/b", "router=web"])
def test_invalid_preset_creates_no_user(store, preset):
    status, _, errors = store.run("root", f"user add new --no-password --preset router --preset={preset}")
    assert status == 128 and b"invalid preset" in errors
    assert "new" not in store.output("root", "user list").split()


@pytest.mark.deep
@pytest.mark.parametrize(
    "words", ["get 'a b'", "put b c", "del c --prefix --prev-kv", "get d f", "lock g true", "compaction 1"]
)
def test_the_advice_after_a_denial_makes_the_command_work(store, words):
    user = f"user-{words.encode().hex()}"
    for setup in (f"user add {user}:secret", f"role add {user}", f"user grant-role {user} {user}"):
        store.output("root", setup)
    command = [*store.flags("stranger"), f"--user={user}:secret", *shlex.split(words)]
    status, _, errors = run_kvctl(command)
    assert status != 0 and b"etcdserver: permission denied; the user needs" in errors
    for advice in re.findall("`kvctl (.*?)`", errors.decode()):
        assert run_kvctl([*store.flags("root"), *shlex.split(re.sub("USER|ROLE", user, advice))])[0] == 0
    assert run_kvctl(command)[0] == 0


@pytest.mark.deep
@pytest.mark.parametrize(
    ("user", "words", "advice"),
    [
        (
            "prometheus",
            "route builtin --listen 127.0.0.1:{port}",
            "read permission on the prefix /kvstore/routes/",
        ),
        ("router", "route traefik", "--preset traefik"),
        ("web", "announce shop --address 127.0.0.1:{port} --check none", "--preset announcer=shop"),
        ("app", "watch b", "read permission on the key b"),
        ("app", "snapshot save {directory}/a.db", "--preset backup"),
    ],
)
def test_long_running_commands_name_the_permission(start, tmp_path, user, words, advice):
    start(user, words.format(port=free_ports(1)[0], directory=tmp_path))
    (log,) = tmp_path.glob("*.log")
    wait_for(lambda: advice in log.read_text(), log.read_text, 30)


def test_user_without_a_password_cannot_get_one(store):
    status, output, errors = run_kvctl(
        [*store.flags("root"), "user", "passwd", "app", "--interactive=false"], b"a"
    )
    assert (status, output) == (1, b"") and b"--no-password" in errors


def test_preset_works_with_a_password(store):
    assert store.output("root", "user add ci:secret --preset application=ci/").splitlines() == [
        "User ci created",
        "Role kvstore:application=ci/ is granted to user ci",
        "  readwrite on the prefix ci/",
    ]
    store.output("stranger", "--user ci:secret put ci/a b")


@pytest.mark.deep
@pytest.mark.timeout(180)
def test_browser_logs_in_with_the_guides_pkcs12_file(store, tmp_path, monkeypatch):
    certutil, pk12util = require_program("certutil"), require_program("pk12util")
    (export,) = [
        block.text
        for block in blocks((ROOT / "docs/how-to/console.md").read_text())
        if "pkcs12" in block.text
    ]
    (tmp_path / ".pki/nssdb").mkdir(parents=True)
    database = f"-d sql:{tmp_path}/.pki/nssdb"
    for command in (
        f"{export} -passout pass:secret",
        f"{certutil} {database} -N --empty-password",
        f"{certutil} {database} -A -n ca -t C,, -i certs/ca.crt",
        f"{pk12util} {database} -i root.p12 -W secret",
    ):
        subprocess.run(command.split(), cwd=store.directory, check=True, timeout=60)
    monkeypatch.setenv("HOME", str(tmp_path))
    # This setting answers the dialog in which a user selects the certificate.
    selection = {"auto_select_certificate": {"https://*,*": {"setting": {"filters": [{}]}}}}
    with chromium(preferences={"profile": {"content_settings": {"exceptions": selection}}}) as browser:
        browser.open(f"{store.url}/console")
        browser.until("document.querySelector('[title=\"Log in as another user\"]')?.textContent === 'root'")
        browser.click("Cluster", "#nav")
        browser.see("1 of 1 member")  # arrives over a WebSocket
        browser.click("Access", "#nav")
        browser.see("kvstore:prometheus")
