"""The client's TLS: which endpoints use it, and how connection failures are reported."""

import contextlib
import os
import socket
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvstore.client import Client, Tls
from kvstore.client.errors import ClientError, Unreachable
from kvstore.client.rpc.methods import STATUS
from kvstore.client.tls import TlsContext
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import UnaryMethod
from kvstore.shared import srv_records
from kvstore.transport.tls.acceptor import TlsAcceptor
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.wire.server import serve
from tests.support.tcp_server import tcp_server
from tools.launcher.certificates import Authority


def echo_common_name(call, data):
    """Replies with the caller's common name in the version field."""
    call.reply(pb.StatusResponse(version=f"<{call.common_name}>").SerializeToString())


@contextlib.asynccontextmanager
async def serving(settings):
    sock = socket.create_server(("127.0.0.1", 0))
    acceptor = TlsAcceptor(CertificateReloader(settings)) if settings is not None else None
    add_tls = acceptor.add_tls if acceptor is not None else None
    server = await serve(sock, {STATUS.path: UnaryMethod(echo_common_name)}, add_tls=add_tls)
    try:
        yield sock.getsockname()[1]
    finally:
        await server.close(0.1)
        if acceptor is not None:
            await acceptor.close()


async def identity_at(endpoint, tls=None):
    """Returns the common name that the server sees, in angle brackets."""
    async with Client(endpoint, tls=tls, wait_for_endpoints=False, timeout_s=10, dial_timeout_s=5) as client:
        [target] = client.caller.choice.endpoints
        answer = await client.caller.at(target, STATUS, pb.StatusRequest())
        return answer.version


async def failure_reason(endpoint, tls=None):
    with pytest.raises(ClientError) as raised:
        await identity_at(endpoint, tls)
    assert isinstance(raised.value, Unreachable)
    assert raised.value.by_tls or "refused" in raised.value.message
    return raised.value.reasons.get(endpoint, raised.value.message)


async def test_client_connects_with_tls(one_way, mutual, authority, alice):
    ca_only = Tls(str(authority.cert))
    as_alice = replace(ca_only, cert_file=str(alice.cert), key_file=str(alice.key))
    async with serving(one_way) as port:
        assert await identity_at(f"https://127.0.0.1:{port}", ca_only) == "<>"
        assert await identity_at(f"127.0.0.1:{port}", ca_only) == "<>", "without a scheme the settings decide"
        assert await identity_at(f"https://127.0.0.1:{port}", Tls(insecure_skip_verify=True)) == "<>"
    async with serving(mutual) as port:
        assert await identity_at(f"https://localhost:{port}", as_alice) == "<alice>"
        without_verification = replace(as_alice, ca_file="", insecure_skip_verify=True)
        assert await identity_at(f"https://127.0.0.1:{port}", without_verification) == "<alice>"
    async with serving(None) as port:
        assert await identity_at(f"http://127.0.0.1:{port}", ca_only) == "<>", "http:// stays plain"


@pytest.mark.parametrize(
    ("names", "host", "domain", "is_accepted"),
    [
        (["localhost"], "localhost", "", True),
        (["localhost"], "LocalHost", "", True),
        ([], "localhost", "", False),  # the common name does not count
        (["other.test"], "localhost", "", False),
        (["127.0.0.1"], "127.0.0.1", "", True),
        (["127.0.0.1"], "localhost", "", False),
        # These endpoints come from SRV records, which can be forged, so the certificate must name the domain.
        (["localhost"], "localhost", "example.test", False),
        (["example.test"], "localhost", "Example.Test.", True),
        (["*.example.test"], "localhost", "example.test", False),
    ],
)
async def test_names_in_the_server_s_certificate(one_way, authority, names, host, domain, is_accepted):
    pair = authority.issue("named", cn="localhost", hosts=names)
    async with serving(replace(one_way, cert_file=str(pair.cert), key_file=str(pair.key))) as port:
        endpoint = f"https://{host}:{port}"
        if domain:
            [endpoint] = srv_records.secure([endpoint], domain)
        if is_accepted:
            assert await identity_at(endpoint, Tls(str(authority.cert))) == "<>"
        else:
            expected = f"not valid for '{domain or host}': only alternative names count"
            assert expected in await failure_reason(endpoint, Tls(str(authority.cert)))


async def test_tls_errors_are_described(one_way, mutual, authority, alice, tmp_path):
    ca_only = Tls(str(authority.cert))
    stranger = Authority(tmp_path, "stranger")
    other = stranger.issue("other")
    wrong_address_pair = authority.issue("elsewhere", hosts=("10.9.8.7",))
    async with serving(one_way) as port:
        url = f"https://127.0.0.1:{port}"
        assert "the server's certificate is not accepted" in await failure_reason(url)
        assert "the server's certificate is not accepted" in await failure_reason(
            url, Tls(str(stranger.cert))
        )
        assert (
            await failure_reason(f"127.0.0.1:{port}")
            == "the server speaks TLS: give the endpoint as https://"
        )
    async with serving(mutual) as port:
        url = f"https://127.0.0.1:{port}"
        assert (
            await failure_reason(url, ca_only) == "the server requires a client certificate (--cert, --key)"
        )
        untrusted = replace(ca_only, cert_file=str(other.cert), key_file=str(other.key))
        assert await failure_reason(url, untrusted) == "the server does not accept this client: unknown ca"
    async with serving(replace(mutual, crl_file=str(authority.revoke("r", alice.serial)))) as port:
        as_alice = replace(ca_only, cert_file=str(alice.cert), key_file=str(alice.key))
        assert "may not allow the client certificate" in await failure_reason(
            f"https://127.0.0.1:{port}", as_alice
        )
    async with serving(
        replace(one_way, cert_file=str(wrong_address_pair.cert), key_file=str(wrong_address_pair.key))
    ) as port:
        assert "not valid for '127.0.0.1'" in await failure_reason(f"https://127.0.0.1:{port}", ca_only)
    async with serving(None) as port:
        assert "does it speak TLS?" in await failure_reason(f"https://127.0.0.1:{port}", ca_only)
    assert "refused" in await failure_reason(f"https://127.0.0.1:{port}", ca_only)


@pytest.mark.parametrize(
    ("second_response", "is_mismatch"),
    [(b"", False), (b"\x15\x03\x03\x00\x02\x02\x32", False), (b"HTTP/1.1 400 Bad Request\r\n\r\n", True)],
    ids=["load balancer without members", "member with TLS that has just started", "plaintext"],
)
async def test_only_a_plaintext_response_makes_a_closed_handshake_a_mismatch(second_response, is_mismatch):
    async def respond_unless_tls(reader, writer):
        if (await reader.read(1 << 16)).startswith(b"PRI"):
            writer.write(second_response)

    async with (
        tcp_server(respond_unless_tls) as address,
        Client(f"https://{address}", wait_for_endpoints=False) as client,
    ):
        with pytest.raises(Unreachable) as raised:
            await client.get("k")
    assert raised.value.by_tls == is_mismatch
    assert ("use http://" in str(raised.value)) == is_mismatch


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"ca_file": "/nowhere"}, "open /nowhere: no such file or directory"),
        ({"cert_file": "{cert}"}, "KeyFile and CertFile must both be present"),
        ({"cert_file": "{cert}", "key_file": "{ca}"}, "cannot use"),
        ({"ca_file": "{key}"}, "it has no certificate in PEM"),
    ],
)
def test_files_are_checked_first(authority, alice, fields, message):
    paths = {"{cert}": str(alice.cert), "{key}": str(alice.key), "{ca}": str(authority.cert)}
    with pytest.raises(ValueError, match=message):
        Client("https://127.0.0.1:1", tls=Tls(**{name: paths.get(v, v) for name, v in fields.items()}))


async def test_renewed_files_are_read_for_the_next_connection(mutual, authority, alice, tmp_path, caplog):
    bob = authority.issue("bob", cn="bob", hosts=())
    ca, cert, key = (tmp_path / name for name in ("ca", "cert", "key"))

    def renew(ca_text, pair):
        for path, text in (ca, ca_text), (cert, pair.cert.read_text()), (key, pair.key.read_text()):
            path.write_text(text)

    async def identity_after_reconnect(client):
        for channel in client.caller._channels.values():
            channel._connection.abort("for a new one")
        answer = await client.caller.at(client.caller.choice.pinned, STATUS, pb.StatusRequest())
        return answer.version

    renew(authority.cert.read_text(), alice)
    async with (
        serving(mutual) as port,
        Client(f"https://127.0.0.1:{port}", tls=Tls(str(ca), str(cert), str(key))) as client,
    ):
        assert await identity_after_reconnect(client) == "<alice>"
        renew(authority.cert.read_text(), bob)
        assert await identity_after_reconnect(client) == "<bob>"
        cert.write_text("half a certif")
        assert [await identity_after_reconnect(client) for _ in range(2)] == ["<bob>"] * 2
        assert caplog.text.count(f"cannot use {cert} with {key}") == 1
        renew(Authority(tmp_path, "stranger").cert.read_text(), bob)
        with pytest.raises(Unreachable, match="the server's certificate is not accepted"):
            await identity_after_reconnect(client)


@pytest.mark.parametrize("lacks_memfd", [False, True])
def test_files_may_be_pipes(authority, alice, tmp_path, monkeypatch, lacks_memfd):
    """A pipe, as in --cacert=<(pass show ca), can be read only once, but every connection needs its content. Conda's
    Python lacks os.memfd_create."""
    if lacks_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    paths = []
    for source in (authority.cert, alice.cert, alice.key):
        pipe = tmp_path / source.name
        os.mkfifo(pipe)
        threading.Thread(target=pipe.write_bytes, args=(source.read_bytes(),), daemon=True).start()
        paths.append(str(pipe))
    for _ in range(2):
        assert Tls(*paths).context().cert_store_stats()["x509_ca"] == 1


@pytest.mark.parametrize(("first", "second"), [("key", "cert"), ("cert", "key")])
def test_a_new_client_waits_for_the_second_file_of_a_replaced_pair(tmp_path, monkeypatch, first, second):
    authority = Authority(tmp_path)
    old, new = authority.issue("old"), authority.issue("new")
    tls = Tls(str(authority.cert), str(old.cert), str(old.key))
    os.replace(getattr(new, first), getattr(old, first))
    clock = SimpleNamespace(sleep=lambda _: None)
    monkeypatch.setattr("kvstore.client.tls.time", clock)
    with pytest.raises(ValueError, match="key values mismatch"):
        TlsContext(tls)
    clock.sleep = lambda _: os.replace(getattr(new, second), getattr(old, second))
    assert TlsContext(tls).settings == tls
