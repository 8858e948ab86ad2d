"""A command that connects to two clusters sends each of them only its own credentials, and exposes no protected key."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest

from kvstore.cli.commands import mirror as mirror_command
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.programs import run_kvctl
from tools.launcher.calls import Calls
from tools.launcher.cluster import running_cluster

pytestmark = pytest.mark.slow

PASSWORD = "password-of-the-first-cluster"
COMMANDS = {"migrate --from={}": "--from-user", "make-mirror {}": "--dest-user"}
"""The flag for the second cluster's user, by command."""


class Recorder(grpc.GenericRpcHandler):
    """A second cluster that rejects every request, and keeps its metadata and message."""

    def __init__(self):
        self.received = b""

    def service(self, details):
        def reject(request, context):
            self.received += repr(details.invocation_metadata).encode() + request
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

        return grpc.unary_unary_rpc_method_handler(reject)


@pytest.fixture
def second_cluster():
    """Yields the endpoint and the Recorder."""
    recorder = Recorder()
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [recorder])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}", recorder
        server.stop(None).wait()


@pytest.fixture(scope="module")
def first_cluster():
    """Yields the endpoint and a token of root."""
    with running_cluster(flags=["--bcrypt-cost=4"]) as cluster:
        [endpoint] = cluster.endpoints
        for line in ("put k v", f"user add root:{PASSWORD}", "user grant-role root root", "auth enable"):
            assert run_kvctl([f"--endpoints={endpoint}", *line.split()])[0] == 0
        with closing(Calls(endpoint)) as calls:
            token = calls("Auth/Authenticate", pb.AuthenticateRequest(name="root", password=PASSWORD)).token
        yield endpoint, token


@pytest.mark.parametrize("has_own_user", [False, True])
@pytest.mark.parametrize("login", ["token", "password"])
@pytest.mark.parametrize("command", COMMANDS)
def test_second_cluster_gets_only_its_own_login(first_cluster, second_cluster, command, login, has_own_user):
    (first, token), (second, recorder) = first_cluster, second_cluster
    variables = {"KVCTL_AUTH_JWT_TOKEN": token} if login == "token" else {"KVCTL_USER": f"root:{PASSWORD}"}
    words = [f"--endpoints={first}", *command.format(second).split()]
    if has_own_user:
        words.append(f"{COMMANDS[command]}=guest:its-own-password")

    status, _, errors = run_kvctl(words, variables=variables)

    assert status and recorder.received, errors
    assert token.encode() not in recorder.received and PASSWORD.encode() not in recorder.received
    assert (b"its-own-password" in recorder.received) == has_own_user


@pytest.mark.parametrize("command", COMMANDS)
def test_missing_password_names_the_second_clusters_flag(first_cluster, second_cluster, command):
    (first, token), (second, _) = first_cluster, second_cluster
    words = [f"--endpoints={first}", *command.format(second).split(), f"{COMMANDS[command]}=guest"]

    status, _, errors = run_kvctl(words, variables={"KVCTL_AUTH_JWT_TOKEN": token})

    assert status and f"{COMMANDS[command]} guest:PASSWORD" in errors.decode()


@pytest.fixture
def mirror_stops_after_copying(monkeypatch):
    async def copy_and_stop(mirror, ttl_s):
        task = asyncio.create_task(mirror.run())
        while not mirror.count:
            if task.done():
                return task.result()
            await asyncio.sleep(0.002)
        task.cancel()
        await asyncio.wait([task])

    monkeypatch.setattr(mirror_command, "_run_until_stopped", copy_and_stop)


@pytest.mark.usefixtures("mirror_stops_after_copying")
@pytest.mark.parametrize("scheme", ["", "http://"])
def test_mirror_within_one_cluster_keeps_the_token(first_cluster, scheme):
    endpoint, token = first_cluster
    variables = {"KVCTL_ENDPOINTS": endpoint, "KVCTL_AUTH_JWT_TOKEN": token}

    status, _, errors = run_kvctl(
        ["make-mirror", scheme + endpoint, "--prefix=k", "--dest-prefix=copy"], variables=variables
    )

    assert status == 0, errors
    assert run_kvctl(["get", "copy"], variables=variables)[1].split() == [b"copy", b"v"]


@pytest.mark.usefixtures("mirror_stops_after_copying")
def test_protected_keys_reach_an_open_cluster_only_on_request(first_cluster):
    source, _ = first_cluster
    login = f"root:{PASSWORD}"
    with running_cluster(flags=["--bcrypt-cost=4"]) as cluster:
        [target] = cluster.endpoints

        def on_target(*words):
            status, output, errors = run_kvctl([f"--endpoints={target}", *words])
            assert status == 0, errors
            return output.split()

        def mirror(*flags):
            words = [f"--endpoints={source}", f"--user={login}", "make-mirror", target, "--prefix=k"]
            status, _, errors = run_kvctl([*words, *flags])
            return status, errors.decode()

        for flags in ((), ("--rev=1",), ("--ttl=1m",), (f"--dest-user={login}",)):
            status, errors = mirror(*flags)
            assert status == 1 and "kvctl auth enable" in errors and "--dest-open" in errors, errors
        status, _, errors = run_kvctl(
            [f"--endpoints={target}", "migrate", f"--from={source}", f"--from-user={login}"]
        )
        assert status == 1 and b"would serve the copies to anyone" in errors, errors
        assert on_target("get", "", "--prefix") == []

        assert mirror("--dest-open", "--dest-prefix=public")[0] == 0
        assert on_target("get", "public") == [b"public", b"v"]

        on_target("user", "add", login)
        on_target("auth", "enable")
        status, errors = mirror()
        assert status == 1 and "to anyone" not in errors, errors
        assert mirror(f"--dest-user={login}")[0] == 0
        assert on_target(f"--user={login}", "get", "k") == [b"k", b"v"]
