"""kvstore/transport/tls/verification.py: which certificates each side accepts. Expected results are those of Go's
crypto/x509."""

import contextlib
import re
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

import kvstore
from kvstore.client.tls import Tls
from kvstore.transport.tls.contexts import load
from kvstore.transport.tls.settings import TlsSettings
from kvstore.transport.tls.verification import https_context, with_rules_of_go
from tests.support.fixtures.tls_handshake import handshake
from tools.launcher.certificates import SERVER_AND_CLIENT, SERVER_ONLY, Authority

ANY = (ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE,)
CLIENT_ONLY = (ExtendedKeyUsageOID.CLIENT_AUTH,)


def test_a_common_name_does_not_count_as_a_host_name(authority, monkeypatch):
    """This holds for the contexts of clients, peers and HTTP clients."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cert))
    peer_context = load(TlsSettings("peer", trusted_ca_file=str(authority.cert))).client
    for client in (Tls(str(authority.cert)).context(), peer_context, https_context()):
        for pair, is_accepted in (
            (authority.issue("named", cn="localhost", hosts=["localhost"]), True),
            (authority.issue("common", cn="localhost", hosts=()), False),
        ):
            server = load(TlsSettings("client", str(pair.cert), str(pair.key))).server
            with contextlib.nullcontext() if is_accepted else pytest.raises(ssl.SSLError, match="mismatch"):
                handshake(server, client, "localhost")


def test_http_clients_accept_what_go_accepts_on_every_python_version(authority):
    """The test certificates have no authority key identifier, like those that many guides produce."""
    pair = authority.issue("server-of-this-test", cn="server")
    server = load(TlsSettings("client", str(pair.cert), str(pair.key))).server
    strict = ssl.create_default_context(cafile=str(authority.cert))
    with pytest.raises(ssl.SSLError, match="Missing Authority Key Identifier"):
        handshake(server, strict, "localhost")
    handshake(server, with_rules_of_go(strict), "localhost")


def test_no_other_module_makes_contexts_for_clients():
    """The default contexts of Python and aiohttp accept a common name as a host name."""
    package = Path(kvstore.__file__).parent
    creates_context = re.compile(
        r"create_default_context\(|SSLContext\((?!ssl\.PROTOCOL_TLS_SERVER)|TCPConnector\((?!.*ssl=)"
    )
    modules = {
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if creates_context.search(path.read_text())
    }
    assert modules == {"transport/tls/verification.py"}


def server_context(pair, ca):
    return load(TlsSettings("client", str(pair.cert), str(pair.key), trusted_ca_file=str(ca))).server


def client_context(pair, ca):
    return Tls(str(ca), str(pair.cert), str(pair.key)).context()


def test_two_cas_with_the_same_name(tmp_path, authority, server, alice):
    """This happens during a CA rotation. The certificates do not identify which of the two CAs issued them."""
    new_authority, bundle = Authority(tmp_path / "new"), tmp_path / "both.pem"
    bundle.write_bytes(authority.cert.read_bytes() + new_authority.cert.read_bytes())
    new_server, new_alice = (
        new_authority.issue("server", cn="server"),
        new_authority.issue("alice", cn="alice"),
    )
    for server_pair in (server, new_server):
        for client_pair in (alice, new_alice):
            handshake(server_context(server_pair, bundle), client_context(client_pair, bundle))
    for ca, untrusted_pair in ((authority.cert, new_alice), (new_authority.cert, alice)):
        with pytest.raises(ssl.SSLCertVerificationError, match=r"local issuer|self-signed"):
            handshake(server_context(server, ca), client_context(untrusted_pair, bundle))


@pytest.mark.parametrize(
    ("uses", "signs", "as_client", "as_server"),
    [
        (SERVER_AND_CLIENT, True, True, True),
        # Many guides produce keyUsage=keyEncipherment,dataEncipherment, without digitalSignature.
        (SERVER_AND_CLIENT, False, True, True),
        (ANY, True, True, True),
        (ANY, False, True, True),
        (SERVER_ONLY, True, False, True),
        (SERVER_ONLY, False, False, True),
        (CLIENT_ONLY, True, True, False),
    ],
)
def test_extended_key_usage_decides(tmp_path, server, alice, authority, uses, signs, as_client, as_server):
    pair = authority.issue("one", cn="one", uses=uses, signs=signs)
    for context, peer, is_accepted in (
        (server_context(server, authority.cert), client_context(pair, authority.cert), as_client),
        (server_context(pair, authority.cert), client_context(alice, authority.cert), as_server),
    ):
        if is_accepted:
            handshake(context, peer)
        else:
            with pytest.raises(ssl.SSLCertVerificationError, match="unsuitable certificate purpose"):
                handshake(context, peer)


THREADS = """
import gc, ssl, sys, threading
from kvstore.transport.tls import verification

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)

def make():
    barrier.wait()
    for _ in range(20):
        verification.new_context(ssl.PROTOCOL_TLS_CLIENT)

threads = [threading.Thread(target=make) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
gc.collect()
verification.new_context(ssl.PROTOCOL_TLS_CLIENT)
"""


def test_threads_may_make_their_first_contexts_at_the_same_time():
    """Only a process's first contexts can race, and a race crashes the process. So each attempt is a new process."""
    processes = [subprocess.Popen([sys.executable, "-c", THREADS]) for _ in range(3)]
    assert [process.wait() for process in processes] == [0, 0, 0]
