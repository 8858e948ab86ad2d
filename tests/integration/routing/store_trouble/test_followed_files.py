"""Running clients follow their file of endpoints or their context, to other members, clusters and certificates."""

import os
import pickle
import shutil
import subprocess
from dataclasses import replace

import pytest

from kvstore.cli.options import from_environment
from kvstore.client import Client, ClientError
from kvstore.client.rpc import caller
from kvstore.client.rpc.sources import ENDPOINTS_FILE_VARIABLE
from tools.launcher.cluster import READY_MESSAGE, new_member, running_cluster
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import until


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """A function that replaces the context "a". The context "b" stays the same."""

    def write(settings, current="a"):
        text = f"current-context: {current}\ncontexts:\n  a: {{{settings}}}\n  b: {{endpoints: other}}\n"
        (tmp_path / "new").write_text(text)
        os.replace(tmp_path / "new", tmp_path / "kvctl.yaml")

    monkeypatch.setenv("KVCTL_CONFIG", str(tmp_path / "kvctl.yaml"))
    monkeypatch.setattr(caller, "FOLLOW_S", 0.02)
    return write


def endpoints_now(client):
    client.caller._read_source()
    return sorted(endpoint.name for endpoint in client.caller.choice.endpoints)


def test_only_endpoints_from_a_context_follow_it(configure):
    configure("endpoints: old")
    settings = from_environment({}).with_context()
    following = [
        settings.client(),
        Client(context="current"),
        pickle.loads(pickle.dumps(Client(context="a"))),
    ]
    fixed = [
        Client("old", context="a"),
        replace(settings, endpoints=("old",)).client(),
        from_environment({"KVCTL_ENDPOINTS": "old", "KVCTL_CONTEXT": "a"}).with_context().client(),
    ]
    configure("endpoints: [one, two]", current="b")
    assert [endpoints_now(client) for client in following] == [["one", "two"]] * 3
    assert [endpoints_now(client) for client in fixed] == [["old"]] * 3


@pytest.mark.parametrize("rest", ["", "user: 'u:other'", "user: 'v:secret'", "user: 'u:secret', ]"])
def test_a_password_does_not_follow_a_context_that_no_longer_has_it(configure, rest):
    configure("endpoints: old, user: 'u:secret'")
    client = Client(context="a")
    configure(f"endpoints: new, {rest}")
    assert endpoints_now(client) == ["old"]


@pytest.mark.parametrize("content", [None, b"", b"\n", b"a:b", b"\xff"])
def test_an_unusable_file_of_endpoints_changes_nothing(tmp_path, content):
    (file := tmp_path / "endpoints").write_text("one,two\n")
    client = from_environment({ENDPOINTS_FILE_VARIABLE: str(file), "KVCTL_ENDPOINTS": "old"}).client()
    file.unlink()
    if content is not None:
        file.write_bytes(content)
    assert endpoints_now(client) == ["one", "two"]


@pytest.mark.deep
async def test_announcer_and_proxy_move_to_a_replaced_cluster_that_first_rejects_them(tmp_path):
    """The old member keeps running. The new one has another cluster ID, a lower revision and no leases."""
    with running_cluster() as old, running_cluster(flags=["--bcrypt-cost=4"]) as new:
        async with Client(new.endpoints) as client:
            await client.user_add("root", "secret")
            await client.user_grant_role("root", "root")
            await client.auth_enable()
        (file := tmp_path / "endpoints").write_text(old.endpoints[0])
        variables = {ENDPOINTS_FILE_VARIABLE: str(file), "KVCTL_COMMAND_TIMEOUT": "1s"}
        async with Programs() as programs, Client(new.endpoints, user="root", password="secret") as root:

            async def announce(name):
                words = ["announce", name, "--address=127.0.0.1:9", "--check=none", f"--route={name}.test"]
                return await programs.start(name, [*KVCTL, *words], variables)

            async def has_instance_and_claim():
                return sum(b"/web/" in kv.key for kv in (await root.get("/kvstore/", prefix=True)).kvs) == 2

            proxy = await programs.start(
                "proxy", [*KVCTL, "route", "builtin", "--listen=127.0.0.1:0"], variables
            )
            announcer = await announce("web")
            await proxy.wait_line("web: 1 ready")
            file.write_text(new.endpoints[0])
            for program in (announcer, proxy):
                await program.wait_line("user name is empty")
            await root.auth_disable()
            await until(has_instance_and_claim, "the announcement in the new cluster")
            await announce("shop")
            await proxy.wait_line("shop: 1 ready")
            await proxy.wait_line("route shop.test -> shop")


@pytest.mark.slow
async def test_a_connected_client_takes_a_new_ca_and_key_pair(tmp_path, configure):
    for words in ("init m=127.0.0.1", "create-client stranger", "init m=127.0.0.1 --dir=other"):
        subprocess.run([*KVCTL, "certs", *words.split()], cwd=tmp_path, check=True, capture_output=True)  # noqa: ASYNC221
    files, clients, own = tmp_path / "certs/members/m", tmp_path / "certs/clients", tmp_path / "own"
    flags = [f"--cert-file={files}/member.crt", f"--key-file={files}/member.key"]
    flags += [f"--trusted-ca-file={files}/ca.crt", "--client-cert-auth", "--bcrypt-cost=4"]
    member = new_member("m", tmp_path, flags, client_scheme="https")
    shutil.copytree(tmp_path / "other/clients/root", own)
    configure(f"endpoints: '{member.endpoint}', certs-dir: own")

    async def until_result(expected):
        async def has_result():
            try:
                return type(await client.get("k")).__name__ == expected
            except ClientError as error:
                return type(error).__name__ == expected

        await until(has_result, expected)

    async with Programs() as programs, Client(context="a", wait_for_endpoints=False) as client:
        await programs.start_process(member).wait_line(READY_MESSAGE)
        await until_result("Unreachable")
        shutil.copytree(clients / "root", own, dirs_exist_ok=True)
        await until_result("RangeResult")
        await client.user_add("root", "secret")
        await client.user_grant_role("root", "root")
        await client.auth_enable()
        shutil.copytree(clients / "stranger", own, dirs_exist_ok=True)
        await until_result("PermissionDenied")
        configure(f"endpoints: '{member.endpoint}', certs-dir: certs/clients/root")
        await until_result("RangeResult")
