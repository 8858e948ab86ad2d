"""The client-only distribution is small, complete, and compatible with the libraries that applications already have."""

import socket

import pytest

from tests.system.installed import PYTHON_TUTORIAL
from tests.system.python.environments import Environment
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import port_of
from tools.launcher.programs import BIN
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.deep


@pytest.fixture(scope="module")
def environment(client_wheel, tmp_path_factory):
    return Environment(tmp_path_factory.mktemp("client"), client_wheel)


def run_tutorial(environment, server="kvstore", **variables):
    with running_cluster(server) as cluster:
        output = environment.python(*PYTHON_TUTORIAL, cluster.endpoints[0], **variables)
    assert "Settings(mode='safe', workers=4)" in output
    assert int(output.split()[-2]) >= 9


def test_installation_is_small(environment):
    size = sum(path.stat().st_size for path in environment.site_packages.rglob("*") if path.is_file())
    installed = sorted(path.name.partition("-")[0] for path in environment.site_packages.glob("*.dist-info"))
    print(f"{size / 1e6:.1f} MB")
    assert installed == ["hpack", "kvctl_client", "protobuf"]
    assert size < 10_000_000


@pytest.mark.parametrize("server", ["kvstore", "etcd"])
def test_tutorial_runs(environment, server):
    run_tutorial(environment, server)


def test_errors_name_the_missing_optional_packages(environment, tmp_path):
    (tmp_path / "config").write_text("contexts: {prod: {endpoints: '127.0.0.1:1'}}\n")
    program = """
from kvstore.client import Client, srv_endpoints
from kvstore.testing import running_member
for use in (lambda: running_member().__enter__(), lambda: srv_endpoints("test"), lambda: Client(context="prod")):
    try:
        use()
    except Exception as error:
        print(error)
"""
    server, dns, yaml = environment.python("-c", program, KVCTL_CONFIG=str(tmp_path / "config")).splitlines()
    assert "install the full distribution" in server
    assert dns.endswith("install kvctl-client[dns]")
    assert yaml.endswith("install kvctl-client[yaml]")


def test_a_test_member_comes_from_path_and_stops_with_the_tests(environment, tmp_path):
    program = """
import os
from kvstore.testing import running_member
with running_member(folder="member") as member, member.client() as client:
    client.put("key", "value")
    member.kill()
    member.start()
    assert client.value("key") == b"value"
    print(member.endpoint, flush=True)
    os._exit(0)
"""
    (tmp_path / "kvstore").symlink_to(BIN / "kvstore")
    port = port_of(environment.python("-c", program, PATH=str(tmp_path)))

    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port))

    wait_for(is_refused, "the member stops")
    assert (environment.site_packages / "kvstore/py.typed").exists()


def test_installation_from_a_git_url_works_with_the_oldest_protobuf(repository, tmp_path):
    url = f"git+file://{repository}#subdirectory=deploy/client"
    run_tutorial(Environment(tmp_path, url, "protobuf==5.27.0"))


@pytest.mark.parametrize(
    ("library", "implementation"),
    # python-etcd3's generated code needs the pure-Python protobuf implementation.
    [("aetcd", "upb"), ("etcd3", "python")],
)
def test_client_works_alongside_another_etcd_client(client_wheel, tmp_path, library, implementation):
    environment = Environment(tmp_path, client_wheel, library)
    import_client = "import sys; from kvstore.client.sync import Client"
    use_client = "client = Client(sys.argv[1]); client.put('key', 'value'); print(client.value('key'))"
    with running_cluster() as cluster:
        for imports in (f"import {library}; {import_client}", f"{import_client}; import {library}"):
            program = ["-c", f"{imports}; {use_client}", cluster.endpoints[0]]
            output = environment.python(*program, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=implementation)
            assert output == "b'value'\n"


def test_locks_work_while_freezegun_stops_the_clock(frameworks):
    program = """
import sys, time, freezegun
from kvstore.client.sync import Client
client = Client(sys.argv[1])
with freezegun.freeze_time("2030-01-01"), client.lock("job", ttl_s=2) as lock:
    try:
        client.lock("job").acquire(4)
    except TimeoutError:
        print(lock.is_held)
"""
    with running_cluster() as cluster:
        assert frameworks.python("-c", program, cluster.endpoints[0]) == "True\n"
