"""External account binding works for the confined proxy and on managed hosts, and its key is never disclosed."""

import json
from pathlib import Path

import pytest

from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.up import layout
from kvstore.up.confinement import USER_ID
from kvstore.up.status import query
from tests.integration.kvctl.up_host import pids
from tests.support.programs import run_kvctl
from tools.launcher.pebble import running_pebble

KEY, WRONG_KEY = "right-_" * 6 + "A", "wrong-_" * 6 + "A"


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_joined_host_follows_the_binding_and_no_key_is_disclosed(hosts, tmp_path):
    first, second, *_ = hosts
    second.install_for_all_users()
    (key_file := tmp_path / "eab.key").write_text(WRONG_KEY)
    binding = ["--acme-eab-kid=shop", f"--acme-eab-key-file={key_file}"]

    def certificate():
        return json.loads(first.run("services", "routes", "-wjson"))[0].get("certificate", {})

    with running_pebble(tmp_path, second.http_port, eab_keys={"shop": KEY}) as pebble:
        first.launch(*pebble.flags, *binding).ready()
        assert "differs" not in str(query(first.directory)["warnings"])
        variables = {"KVCTL_JOIN": first.token(), "RES_OPTIONS": "attempts:0"}  # glibc sends no DNS query.
        second.launch("--listen-https=127.0.0.1:0", proxy=True, **variables).ready()
        assert second.files.read(layout.ACME_EAB_KEY).strip() == WRONG_KEY
        first.run("put", claim_key("shop", parse_route("shop.example")).decode(), CLAIM_VALUE.decode())
        second.wait(lambda: certificate().get("error"))
        assert "kvctl host settings" in certificate()["next_step"], certificate()

        key_file.write_text(f"{KEY}=\r\n")
        visible = [first.run("host", "settings", *binding)]
        second.wait(lambda: certificate()["expires"])
        proxy = Path(f"/proc/{pids(second.process)['proxy']}")
        assert f"Uid:\t{USER_ID}" in (proxy / "status").read_text()
        assert (second.directory / layout.ACME_EAB_KEY).stat().st_mode & 0o077 == 0
        visible += [(proxy / name).read_text() for name in ("cmdline", "environ")]
        visible.append(first.run("get", "", "--prefix"))
        for host in (first, second):
            visible += [*host.process.lines, str(query(host.directory))]
        assert not [text for text in visible if KEY in text or WRONG_KEY in text]

        assert "acme-eab-kid: shop" in first.run("host", "settings", "--acme-email=new@shop.example")
        assert "acme-eab-kid: none" in first.run("host", "settings", "--acme-directory=https://127.0.0.1:1/")
        second.wait(lambda: not second.files.read(layout.ACME_EAB_KEY))


@pytest.mark.parametrize("command", ["route builtin --state-dir", "up --engine=none --dir"])
@pytest.mark.parametrize(
    ("file", "message"), [("", "used together"), (KEY, "no such file"), ("eab.key", "only the CA's HMAC key")]
)
def test_an_invalid_binding_is_rejected_without_showing_the_key(tmp_path, command, file, message):
    (tmp_path / "eab.key").write_text(f"key: {KEY}")
    flags = ["--acme-email=a@shop.example", "--acme-directory=https://127.0.0.1:1/", "--acme-eab-kid=shop"]
    flags += [f"--acme-eab-key-file={file and tmp_path / file}", "--endpoints=127.0.0.1:1"]
    status, _, errors = run_kvctl([*command.split(), str(tmp_path), *flags])
    assert status and message in errors.decode() and KEY not in errors.decode()
