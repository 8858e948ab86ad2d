"""etcd and kvstore accept and reject the same clients over TLS.

Two servers of each kind run. The "open" one requires no client certificate. The "mutual" one requires a certificate,
and has a revocation list. Every client configuration is tried on every server. etcdctl is slow, so it tries only a few
configurations.
"""

import asyncio
import contextlib
import os
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, Tls
from kvstore.client.errors import ClientError, Unreachable
from kvstore.client.sync import Client as SyncClient
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.relay import Relay
from tests.support.servers import SERVERS
from tools.launcher.certificates import SERVER_ONLY, Authority, KeyPair
from tools.launcher.cluster import new_member
from tools.launcher.programs import clean_environment, program_path, require_program
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Attempt:
    """A client configuration. `open` and `mutual` say whether the server of that name must accept it."""

    name: str
    open: bool
    mutual: bool
    pair: KeyPair | None = None
    ca: Path | None = None
    scheme: str = "https"
    host: str = "127.0.0.1"


@dataclass(frozen=True)
class Matrix:
    """The ports of the running servers by (server, "open" or "mutual"), and the client configurations by name."""

    ports: dict[tuple[str, str], int]
    attempts: dict[str, Attempt]

    def outcomes(self, program, names):
        """Tries all cases concurrently. Maps (attempt, server, "open" or "mutual") to whether the client was
        accepted."""
        cases = [(name, server, kind) for name in names for server, kind in self.ports]
        with ThreadPoolExecutor(8) as pool:
            accepted = pool.map(lambda case: self._try(program, *case), cases)
        return dict(zip(cases, accepted))

    def expected(self, names):
        return {
            (name, server, kind): getattr(self.attempts[name], kind)
            for name in names
            for server, kind in self.ports
        }

    def _try(self, program, name, server, kind):
        attempt = self.attempts[name]
        address = f"{attempt.host}:{self.ports[server, kind]}"
        run = {"ours": _ours, "grpcio": _grpcio}.get(program)
        if run is not None:
            return run(attempt, address)
        return _etcdctl(program, attempt, address, patient=getattr(attempt, kind))


def _ours(attempt, address):
    pair = attempt.pair
    files = (str(pair.cert), str(pair.key)) if pair else ("", "")
    tls = Tls(str(attempt.ca) if attempt.ca else "", *files)

    with SyncClient(
        f"{attempt.scheme}://{address}",
        tls=tls,
        wait_for_endpoints=False,
        timeout_s=20.0,
        dial_timeout_s=20.0,
    ) as client:
        try:
            client.put("k", "v")
        except Unreachable:
            return False
        return True


def _grpcio(attempt, address):
    if attempt.scheme == "http":
        channel = grpc.insecure_channel(address)
    else:
        files = (attempt.ca, attempt.pair and attempt.pair.key, attempt.pair and attempt.pair.cert)
        roots, key, cert = (path.read_bytes() if path else None for path in files)
        channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(roots, key, cert))
    try:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString
        )
        put(pb.PutRequest(key=b"k", value=b"v"), timeout=20)
        return True
    except grpc.RpcError as failure:
        assert failure.code() == grpc.StatusCode.UNAVAILABLE, failure
        return False
    finally:
        channel.close()


def _etcdctl(program, attempt, address, *, patient):
    """Returns whether etcdctl can write. etcdctl retries until its timeout, so the timeout is short unless `patient`
    says that success is expected.
    """
    command = [program, f"--endpoints={attempt.scheme}://{address}"]
    command += [f"--cacert={attempt.ca}"] if attempt.ca else []
    command += [f"--cert={attempt.pair.cert}", f"--key={attempt.pair.key}"] if attempt.pair else []
    command += ["--command-timeout=20s" if patient else "--command-timeout=400ms", "put", "k", "v"]
    environment = {**clean_environment(), "ETCDCTL_API": "3"}
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    return result.returncode == 0 and result.stdout == "OK\n"


def _curl(attempt, *words):
    files = {"--cacert": attempt.ca, "--cert": attempt.pair.cert, "--key": attempt.pair.key}
    command = ["curl", "-sS", *(str(word) for pair in files.items() for word in pair), *words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=20).stdout


def _attempts(authority, other_authority, alice, revoked):
    ca = authority.cert
    issue = authority.issue
    return [
        Attempt("plain", False, False, scheme="http"),
        Attempt("no certificate", True, False, ca=ca),
        Attempt("valid certificate", True, True, alice, ca),
        Attempt("issued by another ca", True, False, other_authority.issue("mallory", cn="alice"), ca),
        Attempt("expired", True, False, issue("expired", expired=True), ca),
        Attempt("revoked", True, False, revoked, ca),
        Attempt("for servers only", True, False, issue("serves", uses=SERVER_ONLY), ca),
        Attempt("trusting another ca", False, False, alice, other_authority.cert),
        Attempt("host name not in the server certificate", False, False, alice, ca, host="localhost"),
    ]


@pytest.fixture(scope="module")
def matrix():
    with tempfile.TemporaryDirectory(prefix="kv-tls-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        authority, other_authority = Authority(folder / "ca"), Authority(folder / "stranger", "stranger")
        server = authority.issue("server", hosts=("127.0.0.1",))
        for name in ("root", "nobody"):
            authority.issue(name, cn=name, hosts=())
        alice, revoked = authority.issue("alice", cn="alice", hosts=()), authority.issue("revoked")
        crl = authority.revoke("list", revoked.serial)
        settings = {
            "open": server.flags(),
            "mutual": [
                *server.flags(),
                *(f"--trusted-ca-file={authority.cert}", "--client-cert-auth", f"--client-crl-file={crl}"),
            ],
        }
        attempts = {
            attempt.name: attempt for attempt in _attempts(authority, other_authority, alice, revoked)
        }
        members = []
        ports = {}
        for kind in SERVERS:
            for name, flags in settings.items():
                member = new_member(f"{kind}-{name}", folder, flags, server=kind)
                member.add_tls_port()
                members.append(member)
                ports[kind, name] = member.tls_port
        with contextlib.ExitStack() as stack:
            for member in members:
                stack.callback(member.close)
                member.start()
            for member in members:
                member.wait_ready()
            for server in SERVERS:
                _add_users(authority, ports[server, "mutual"])
            yield Matrix(ports, attempts)


def _add_users(authority, port):
    """Root and alice log in with certificates, and carol, who may do everything, with a password."""
    files = (str(authority.folder / name) for name in ("ca.pem", "root.pem", "root.key"))
    with SyncClient(f"https://127.0.0.1:{port}", tls=Tls(*files)) as root:
        root.user_add("root", no_password=True)
        root.user_grant_role("root", "root")
        root.user_add("carol", "secret")
        root.user_grant_role("carol", "root")
        root.user_add("alice", no_password=True)
        root.role_add("some")
        root.role_grant_permission("some", "readwrite", "k")
        root.user_grant_role("alice", "some")


@pytest.mark.parametrize("program", ["ours", "grpcio"])
def test_same_clients_are_accepted_as_by_etcd(matrix, program):
    names = list(matrix.attempts)
    assert matrix.outcomes(program, names) == matrix.expected(names)


@pytest.mark.parametrize("release", ["3.5", pytest.param("3.4", marks=pytest.mark.deep)])
def test_etcdctl(matrix, release):
    etcdctl_3_4 = None if release == "3.5" else require_program("etcdctl")
    program = etcdctl_3_4 or program_path("etcdctl")
    names = (
        ["valid certificate", "no certificate"]
        if etcdctl_3_4
        else ["valid certificate", "no certificate", "revoked", "plain"]
    )
    assert matrix.outcomes(program, names) == matrix.expected(names)


@pytest.mark.parametrize("server", SERVERS)
def test_common_name_of_a_certificate_is_the_user(matrix, server):
    """The common name identifies the user over gRPC. The gateway rejects such a certificate instead of ignoring the
    name."""
    url, valid_attempt = (
        f"https://127.0.0.1:{matrix.ports[server, 'mutual']}",
        matrix.attempts["valid certificate"],
    )

    def run(user, *words):
        files = [
            f"--cert={valid_attempt.ca.with_name(user)}.pem",
            f"--key={valid_attempt.ca.with_name(user)}.key",
        ]
        command = [
            program_path("etcdctl"),
            f"--endpoints={url}",
            f"--cacert={valid_attempt.ca}",
            *files,
            *words,
        ]
        result = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), timeout=20)
        return result.returncode, result.stdout + result.stderr

    assert run("root", "auth", "enable")[0] == 0
    try:
        assert run("alice", "put", "k", "v") == (0, "OK\n")
        for user, key in (("alice", "other"), ("nobody", "k")):
            status, output = run(user, "put", key, "v")
            assert status == 1 and "etcdserver: permission denied" in output
        output = _curl(valid_attempt, "-w", "%{http_code}", "-d", "{}", f"{url}/v3/kv/range")
        assert "CommonName of client sending a request against gateway" in output and output.endswith("400")
    finally:
        run("root", "auth", "disable")


async def _has_keys(client, prefix):
    return bool((await client.get(prefix, prefix=True)).kvs)


@pytest.mark.parametrize("server", SERVERS)
async def test_no_client_gets_the_permissions_of_the_relay_certificate(matrix, tmp_path, server):
    authority = matrix.attempts["valid certificate"].ca
    ca, cert, key = (str(authority.with_name(name)) for name in ("ca.pem", "root.pem", "root.key"))
    endpoint = f"https://127.0.0.1:{matrix.ports[server, 'mutual']}"
    flags = [f"--cacert={ca}", f"--cert={cert}", f"--key={key}", "--resolver-prefix=relays"]
    async with Client(endpoint, tls=Tls(ca, cert, key)) as root, asyncio.timeout(60):
        await root.auth_enable()
        relay = Relay(tmp_path, [endpoint], *flags, "--resolver-ttl=10")
        try:
            async with Client(relay.endpoint) as anonymous:
                lease = await root.lease_grant(60)
                for call in (
                    anonymous.put("k", "v"),
                    anonymous.get("k"),
                    anonymous.get("k", serializable=True),
                    anonymous.get("k", serializable=True),  # the relay could cache a repeated read
                    anonymous.get("k", serializable=True),
                    anonymous.users(),
                    anonymous.save_snapshot(tmp_path / "snapshot"),
                ):
                    with pytest.raises(ClientError, match="user name is empty"):
                        await call
                with pytest.raises(ClientError):
                    await anonymous.watch("k").created()
                if server == "kvstore":  # etcd lets any client renew a lease
                    with pytest.raises(ClientError, match="user name is empty"):
                        await anonymous.lease_keep_alive_once(lease.id)
            async with Client(relay.endpoint, user="carol", password="secret") as carol:
                await carol.put("k", "v")
            assert '"health":"true"' in await asyncio.to_thread(relay.page, "/health")
            await until(lambda: _has_keys(root, "relays/"), "the relay is registered")
        finally:
            await root.auth_disable()
            relay.close()


def test_http2_works_without_alpn(matrix):
    attempt = matrix.attempts["valid certificate"]
    for (server, kind), port in matrix.ports.items():
        if server != "kvstore":
            continue  # Go's HTTP server speaks HTTP/2 only if ALPN negotiates it
        words = ["--no-alpn", "--http2-prior-knowledge", "-o", os.devnull, "-w", "%{http_version}"]
        words += ["-H", "content-type: application/grpc", "-d", ""]
        assert _curl(attempt, *words, f"https://127.0.0.1:{port}/etcdserverpb.KV/Put") == "2", kind
