"""Connections between members over TLS."""

import asyncio
import contextlib
import logging
import socket
from pathlib import Path

import pytest

from kvstore.member.peers.protocol import COPY
from kvstore.member.peers.transport import probe
from kvstore.transport.tls import self_signed
from kvstore.transport.tls.acceptor import TlsAcceptor
from kvstore.transport.tls.dialing import Dialing
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.settings import TlsSettings
from raft import AppendEntries, Entry
from tests.support.fixtures.peers import Member, heartbeat, hello, linked, running, until_connected
from tests.support.fixtures.snapshot_transfer import HELLO, MESSAGE, Receiver, connector, sender, snapshot
from tests.support.tcp_server import tcp_server
from tools.launcher.certificates import SERVER_ONLY, Authority, KeyPair


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def pair(authority):
    return authority.issue("member", cn="member")


def peer(self_id, pair, ca, **settings):
    """Returns a member that listens with TLS if it has a certificate, and otherwise only trusts the CA."""
    member = Member(self_id)
    fields = {"trusted_ca_file": str(ca.cert) if ca else "", **settings}
    if pair is not None:
        fields |= {"cert_file": str(pair.cert), "key_file": str(pair.key)}
        member.url = member.url.replace("http:", "https:")
    if pair is not None or ca is not None:
        reloader = CertificateReloader(TlsSettings("peer", checks_address=True, **fields))
        member.transport._add_tls = TlsAcceptor(reloader).add_tls if pair is not None else None
        member.transport.security = Dialing(reloader)
    return member


def logged_errors(caplog):
    fields = [getattr(record, "fields", {}) for record in caplog.records]
    return [entry["error"] for entry in fields if "error" in entry]


async def test_certificate_of_an_unknown_ca_is_logged_once(authority, pair, tmp_path, caplog):
    unknown_ca = Authority(tmp_path, "stranger")
    one, two = peer(1, unknown_ca.issue("one"), unknown_ca), peer(2, pair, authority)
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        async with running(one, two):
            await one.until(lambda: len(logged_errors(caplog)) >= 2)
            one.transport._links[2].redial()  # retry immediately
            one.transport._links[2].redial()
            assert not one.transport.connected(2) and not two.transport.connected(1)
    failures = [text for text in logged_errors(caplog) if "certificate verify failed" in text]
    assert 1 <= len(failures) <= 2, "once for each of the two members"


async def test_address_that_is_not_in_the_certificate(authority, caplog):
    mismatched_pair = authority.issue("elsewhere", hosts=("10.9.8.7",))
    two = peer(2, mismatched_pair, authority)
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        async with running(two):
            assert await probe(two.url, hello(), two.transport.security) is None
    assert "IP address mismatch, certificate is not valid for '127.0.0.1'" in logged_errors(caplog)[0]


async def test_members_found_in_dns_have_a_certificate_for_the_domain(authority, pair, monkeypatch):
    """As in etcd, the domain is not required if a trusted CA is configured, because that CA vouches for the members."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cert))
    for names, ca, is_accepted in (
        (["127.0.0.1"], None, False),
        (["example.test"], None, True),
        (["127.0.0.1"], authority, True),
    ):
        member = peer(2, authority.issue("named", hosts=names), ca)
        security = member.transport.security
        security.found_in_dns("example.test.")
        async with running(member):
            assert (await probe(member.url, hello(channel=""), security) is not None) == is_accepted


async def test_error_between_a_plain_and_a_tls_member_is_clear(authority, pair, caplog):
    plain, secure = peer(1, None, None), peer(2, pair, authority)
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        async with running(plain, secure):
            await plain.until(lambda: len(logged_errors(caplog)) >= 1)
            wrong_url = secure.url.replace("https:", "http:")
            assert await probe(wrong_url, hello()) is None
            wrong_url = plain.url.replace("http:", "https:")
            assert await probe(wrong_url, hello(), secure.transport.security) is None
    logged = " / ".join(logged_errors(caplog))
    assert "its URL is https, but this member has no TLS for peers" in logged
    assert "received TLS instead of plain frames: only one of the two peer URLs is https" in logged


async def test_link_with_tls_at_one_end_only(authority, pair):
    """This happens while a cluster migrates to TLS. The plaintext member cannot dial the TLS member."""
    plain, secure = peer(1, None, None), peer(2, pair, authority)
    async with linked(plain, secure):
        plain.transport.send([heartbeat(1)])
        secure.transport.send([heartbeat(2, to=1)])
        await secure.until(lambda: secure.messages == [heartbeat(1)])
        await plain.until(lambda: len(plain.messages) == 1)


async def test_no_messages_to_an_unproven_dialer_of_an_https_member(authority, pair):
    """A listener that requires no client certificate accepts messages from the dialer, but sends messages to the
    dialer only once the dialer's data ID is recorded."""
    one, two = peer(1, pair, authority), peer(2, pair, authority)
    one.transport._add_tls = TlsAcceptor(
        CertificateReloader(TlsSettings("peer", str(pair.cert), str(pair.key), checks_address=True))
    ).add_tls
    recorded_data_id = 0
    one.replace_callbacks(data_id=lambda node_id: recorded_data_id, on_copy=lambda *copy: None)
    copy_hello = hello(2, 1, channel=COPY)
    async with running(one, two, urls={(1, 2): ["https://127.0.0.1:1"]}):
        await two.until(lambda: two.transport.connected(1))
        two.transport.send([heartbeat(1, to=1)])
        await one.until(lambda: len(one.messages) == 1)
        assert not one.transport.connected(2)
        assert (await probe(one.url, copy_hello, two.transport.security)).code == "not-proven"
        recorded_data_id = two.transport.data_id
        assert (await probe(one.url, copy_hello, two.transport.security)).code == ""
        one.transport.disconnect(2)
        await one.until(lambda: one.transport.connected(2))


async def test_allowed_names_apply_to_dialed_members_too(authority, pair, caplog):
    strict = peer(1, pair, authority, allowed_cns=("member",))
    other = peer(2, authority.issue("other", cn="other"), authority)
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        async with running(strict, other):
            await strict.until(lambda: len(logged_errors(caplog)) >= 2)
            assert not strict.transport.connected(2) and not other.transport.connected(1)
    assert 'client certificate authentication failed: its CN is "other"' in logged_errors(caplog)


async def test_separate_client_certificate(authority):
    """--peer-client-cert-file is for CAs that do not issue one certificate for both server and client use."""
    server_pair = authority.issue("serving", uses=SERVER_ONLY)
    client_pair = authority.issue("dialing")
    fields = {"client_cert_file": str(client_pair.cert), "client_key_file": str(client_pair.key)}
    one, two = peer(1, server_pair, authority, **fields), peer(2, server_pair, authority, **fields)
    without_client_certificate = peer(3, server_pair, authority)
    async with running(one, two, without_client_certificate, urls={(1, 2): ["https://127.0.0.1:1"]}):
        await until_connected(one, two)  # member 1 cannot dial; the client certificate identifies member 2
        assert await probe(one.url, hello(3, 1), without_client_certificate.transport.security) is None


async def test_self_signed_certificates(tmp_path):
    """With --peer-auto-tls, neither member can verify the other, but the traffic is encrypted."""
    settings = [
        self_signed.with_certificate(TlsSettings("peer", auto=True), str(tmp_path / name), ["127.0.0.1"])
        for name in ("one", "two")
    ]
    one, two = (
        peer(number, KeyPair(Path(tls.cert_file), Path(tls.key_file), 0), None, self_signed=True)
        for number, tls in enumerate(settings, start=1)
    )
    async with linked(one, two):
        one.transport.send([heartbeat(1)])
        await two.until(lambda: len(two.messages) == 1)


@pytest.mark.slow
async def test_snapshot_transfer(authority, pair, tmp_path):
    reloader = CertificateReloader(
        TlsSettings("peer", str(pair.cert), str(pair.key), trusted_ca_file=str(authority.cert))
    )
    receiver = Receiver(tmp_path / "receiving")
    receiver.transport._add_tls = TlsAcceptor(reloader).add_tls
    url = receiver.member.url = receiver.url.replace("http:", "https:")
    path = snapshot(tmp_path, 30 << 20)  # exceeds the receiver's buffer, so reading has to pause
    async with running(receiver.member):
        await sender(tmp_path).send(connector(url, Dialing(reloader)), HELLO, MESSAGE, str(path))
        [(_, _, received_path)] = receiver.arrived
        assert Path(received_path).read_bytes() == path.read_bytes()
        await receiver.transfers.close()


async def test_a_slow_connection_is_not_taken_for_a_stuck_one(authority, pair):
    """TLS hides most of the unsent data, so the backlog seems not to shrink while the peer acknowledges data."""
    one, two = peer(1, pair, authority), peer(2, pair, authority)
    one.transport.check_s = 60.0  # The test runs the checks.
    step_bytes, allowed_bytes, is_allowed = 1 << 20, 1 << 20, asyncio.Event()

    async def copy(reader, writer, *, is_limited):
        nonlocal allowed_bytes
        while data := await reader.read(1 << 16):
            writer.write(data)
            allowed_bytes -= is_limited * len(data)
            while is_limited and allowed_bytes <= 0:
                is_allowed.clear()
                await is_allowed.wait()

    async def slow_link(reader, writer):
        # A small buffer makes the kernel acknowledge new data in every step.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        far_reader, far_writer = await asyncio.open_connection(*two.sock.getsockname())
        with contextlib.closing(far_writer):
            await asyncio.gather(
                copy(reader, far_writer, is_limited=True), copy(far_reader, writer, is_limited=False)
            )

    async with tcp_server(slow_link) as address, running(one, two, urls={(1, 2): [f"https://{address}"]}):
        link, meter = one.transport._links[2], two.transport.meter(1)
        await one.until(
            lambda: link.reached_at and link._accepted and link._transport is link._dialed.transport
        )
        message = AppendEntries(1, 2, 1, 0, 0, [Entry(1, 1, bytes(24 * step_bytes))], 0)
        one.transport.send([message])
        for step in range(1, 24):
            allowed_bytes += step_bytes
            is_allowed.set()
            await two.until(lambda step=step: meter.received_bytes > step * step_bytes)
            link.check()
            assert link.reached_at, f"the connection was aborted in step {step}"
        assert set(two.receiving) == {1}
        allowed_bytes += 2 * step_bytes
        is_allowed.set()
        await two.until(lambda: two.messages == [message])


@pytest.mark.parametrize("has_certificate", [True, False])
async def test_an_unknown_member_gets_messages_only_with_a_certificate(authority, pair, has_certificate):
    one = peer(1, pair, authority)
    one.replace_callbacks(data_id=lambda node_id: 0)  # None is recorded for an unknown member.
    two = peer(2, pair, authority) if has_certificate else Member(2)
    if not has_certificate:  # Member 1 also listens without TLS, as during a migration.
        one.url = one.url.replace("https:", "http:")
    async with running(one), running(two):
        two.transport.set_peer(1, [one.url])
        await one.until(lambda: 2 in one.transport._two_way_peers)
        assert one.transport.connected(2) == has_certificate
