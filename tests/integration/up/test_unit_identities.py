"""An unmanaged host provides the units' identities, and a process without a configuration finds them.

tests/system/deploy/test_single_host.py tests the same with systemd and the real groups.
"""

import asyncio
import contextlib
import os
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.catalog.instance import ROOT as SERVICES
from kvstore.cli.options import Settings, from_environment
from kvstore.client import Client, ClientError, PermissionDenied
from kvstore.client.rpc import caller
from kvstore.client.rpc.sources import source_of
from kvstore.services.certificates.records import ROOT as CERTIFICATES
from kvstore.shared.system import units
from kvstore.up import layout, unit_identities
from tests.integration.kvctl.up_host import READY, Host
from tools.launcher.cluster import new_member
from tools.launcher.waiting import until


def start(host, **variables):
    process = host.up(**variables)
    process.wait_output(READY, 90)
    return process


def start_as_unit(host):
    (host.folder / "kvstore-up").mkdir(exist_ok=True)
    return start(host, RUNTIME_DIRECTORY=str(host.folder / "kvstore-up"))


def client_of(host, certs_dir):
    return Client(f"https://127.0.0.1:{host.client_port}", certs_dir=certs_dir, timeout_s=30)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        running = Host(stack, tmp_path_factory.mktemp("host"))
        start_as_unit(running)
        assert running.kvctl("put", f"{SERVICES}cluster", "up")[0] == 0
        yield running


@pytest.fixture(autouse=True)
def mirrors(tmp_path, monkeypatch):
    """The directory of the identities, which does not exist yet. This process has no configuration."""
    path = tmp_path / "run/kvstore-up"
    monkeypatch.delenv("KVCTL_CONFIG")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(path))
    monkeypatch.setattr("kvstore.shared.context_file.UP_FILE", str(tmp_path / "none"))
    monkeypatch.setattr(units, "IDENTITIES", path)
    monkeypatch.setattr(units, "CONFIGURATION", tmp_path)
    monkeypatch.setattr(unit_identities.grp, "getgrnam", lambda _: SimpleNamespace(gr_gid=os.getgid()))
    monkeypatch.setattr(caller, "FOLLOW_S", 0.02)
    return path


@pytest.fixture
def standalone(tmp_path):
    """A member that has not been started."""
    with contextlib.closing(new_member("standalone", tmp_path)) as member:
        yield member


def publish(directory):
    units.IDENTITIES.mkdir(parents=True, exist_ok=True)
    unit_identities.publish(directory)


def unconfigured(standalone, *, is_announcer=True):
    """Returns the settings of a command whose default endpoint is the standalone member's."""
    default = standalone.client_url.removeprefix("http://")
    return Settings(endpoints=(default,), command_timeout_s=30).with_context(is_announcer=is_announcer)


async def cluster_of(client):
    return "up" if (await client.get(f"{SERVICES}cluster")).kvs else "standalone"


@pytest.mark.slow
async def test_an_identity_has_only_the_permissions_of_its_job(host, mirrors):
    publish(host.directory)
    allowed = set()
    for user in unit_identities.USERS:
        assert (mirrors / user).stat().st_mode & 0o777 == 0o750
        # The units load this file, and a variable in it would override their own context.
        assert (mirrors / user / "client.env").read_text() == ""
        async with client_of(host, mirrors / user) as client:
            for action in (client.get, client.delete):
                for key in (SERVICES, CERTIFICATES):
                    with contextlib.suppress(PermissionDenied):
                        await action(key)
                        allowed.add((user, action.__name__, key))
    readers = {(user, "get", SERVICES) for user in unit_identities.USERS}
    assert allowed == readers | {("announcer", "delete", SERVICES), ("backup", "get", CERTIFICATES)}


def test_nothing_is_shared_before_the_setup_and_no_backup_without_a_member(host, mirrors, tmp_path):
    copy = tmp_path / "copy"
    shutil.copytree(host.directory / layout.CERTS, copy / layout.CERTS)
    shutil.copy(host.directory / layout.ENDPOINTS, copy)
    publish(copy)
    assert sorted(os.listdir(mirrors)) == ["announcer", "router"]
    (copy / layout.SETUP_MARKER).touch()
    publish(copy)
    assert os.listdir(mirrors) == []


def test_a_host_that_may_not_change_groups_shares_nothing_and_keeps_running(
    host, mirrors, monkeypatch, caplog
):
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError))
    publish(host.directory)
    assert list(mirrors.glob("*/*")) == []
    assert caplog.text.count("needs CAP_CHOWN") == 1


@pytest.mark.deep
async def test_an_existing_host_adds_what_is_missing_and_nothing_else(tmp_path):
    with contextlib.ExitStack() as stack:
        host = Host(stack, tmp_path)
        clients, key = host.directory / "certs/clients", host.directory / "certs/ca.key"
        start(host, RUNTIME_DIRECTORY="").stop()
        key.rename(tmp_path / "offline")
        start_as_unit(host).stop()
        assert sorted(os.listdir(clients)) == ["announcer", "proxy", "root"]
        (tmp_path / "offline").rename(key)

        process = start_as_unit(host)
        async with client_of(host, clients / "root") as root:
            assert await root.user_get("unit-router") == ["kvstore:router"]
            revision = (await root.auth_status()).revision
            process.stop()
            process = start_as_unit(host)
            assert (await root.auth_status()).revision == revision
            await root.user_delete("unit-backup")  # as after the restore of an older backup
            await root.role_grant_permission("kvstore:router", "read", "only")
            for permission in await root.role_get("kvstore:router"):
                if permission.key != b"only":
                    await root.role_revoke_permission("kvstore:router", permission.key, prefix=True)
            await root.role_grant_permission("kvstore:router", "read", SERVICES, prefix=True)
            narrowed = await root.role_get("kvstore:router")
            await root.user_delete("unit-router")
            process.stop()
            start_as_unit(host)
            assert await root.user_get("unit-backup") == ["kvstore:backup"]
            assert await root.role_get("kvstore:router") == narrowed

        host.start("certs", "revoke", "unit-router", **host.variables).wait_output("Revoked all", 60)
        await until((clients / "unit-router").exists, "a new certificate", 60)
        async with client_of(host, clients / "unit-router") as router:
            await router.get(SERVICES)


@pytest.mark.parametrize("unit", ["", "router"])
async def test_a_running_client_finds_an_identity_that_arrives_late(host, standalone, monkeypatch, unit):
    monkeypatch.setenv("_KVCTL_UNIT_IDENTITY", unit)
    async with unconfigured(standalone, is_announcer=not unit).client(wait_for_endpoints=True) as client:
        with pytest.raises(ClientError):
            await client.caller.reach(0)
        publish(host.directory)
        assert await cluster_of(client) == "up"
        assert [endpoint.secure for endpoint in client.caller.choice.endpoints] == [True]
    assert "KVCTL_CONFIG" not in os.environ


@pytest.mark.parametrize("unit", ["", "router"])
async def test_a_process_stays_with_the_standalone_member_that_has_responded(
    host, standalone, monkeypatch, unit
):
    monkeypatch.setenv("_KVCTL_UNIT_IDENTITY", unit)
    settings = unconfigured(standalone, is_announcer=not unit)
    standalone.serve()
    async with settings.client() as client:
        assert await cluster_of(client) == "standalone"
    standalone.stop()
    publish(host.directory)
    async with settings.client() as client:
        with pytest.raises(ClientError):
            await cluster_of(client)


def test_an_announcer_prefers_a_running_standalone_member(host, standalone):
    publish(host.directory)
    assert source_of(unconfigured(standalone).endpoints) is not None
    standalone.serve()
    assert source_of(unconfigured(standalone).endpoints) is None


def test_a_leftover_identity_does_not_hide_a_late_standalone_member(host, standalone, mirrors):
    publish(host.directory)
    context = mirrors / "announcer/kvctl.yaml"
    context.write_text(context.read_text().replace(f":{host.client_port}", f":{host.web_port}"))
    client = unconfigured(standalone).client()
    standalone.serve()

    async def ask():
        async with client:
            return await cluster_of(client), len(client.caller.choice.endpoints)

    assert asyncio.run(ask()) == ("standalone", 1)


@pytest.mark.parametrize(
    "variables",
    [
        {"KVCTL_ENDPOINTS": "127.0.0.1:1"},
        {"ETCDCTL_ENDPOINTS": "127.0.0.1:1"},
        {"KVCTL_USER": "user:secret"},
        {"KVCTL_CACERT": "ca.crt"},
        {"KVCTL_CONFIG": os.devnull},
    ],
    ids=lambda variables: next(iter(variables)),
)
def test_any_configuration_wins(monkeypatch, variables):
    assert source_of(Settings().with_context(is_announcer=True).endpoints) is not None
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert source_of(from_environment(variables).with_context(is_announcer=True).endpoints) is None


def test_other_commands_and_a_running_backup_do_not_look_for_an_identity(monkeypatch):
    assert source_of(Settings().with_context().endpoints) is None
    monkeypatch.setenv("_KVCTL_UNIT_IDENTITY", "backup")
    assert source_of(Settings().with_context().endpoints) is None


def test_an_announcer_without_access_says_once_how_to_get_it(host, standalone, mirrors, monkeypatch, capsys):
    publish(host.directory)
    (mirrors / "announcer/client.env").unlink()
    monkeypatch.setattr(os, "access", lambda *_: False)  # Permissions do not apply to root.
    source = source_of(unconfigured(standalone).endpoints)
    assert [source.read().keys() for _ in range(2)] == [{"endpoints"}] * 2
    assert capsys.readouterr().err.count("SupplementaryGroups=kvstore-announcer") == 1
