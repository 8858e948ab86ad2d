"""Dialing from a host with several addresses. 127.0.0.1 is the kernel's choice, and 127.0.0.2 is advertised."""

import asyncio
import sys

import pytest

from kvstore.member.peers.transport import probe
from kvstore.transport.tls import source_address
from kvstore.transport.tls.acceptor import TlsAcceptor
from kvstore.transport.tls.dialing import Dialing
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.settings import TlsSettings
from kvstore.transport.tls.source_address import SourceChoice
from kvstore.up.managed import address
from tests.support.fixtures.peers import Member, hello, running
from tools.launcher.certificates import Authority

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
FIRST, SECOND, FOREIGN = "127.0.0.1", "127.0.0.2", "192.0.2.77"


@pytest.fixture(autouse=True)
def loopback_as_network(monkeypatch):
    monkeypatch.setattr(source_address, "_is_loopback", lambda host: False)


async def attempts(choice, errors=None):
    """Returns the sources that one dial tries, followed by the type of its error. `errors` is keyed by source."""
    tried = []

    async def attempt(source):
        tried.append(source)
        if source in (errors or {}):
            raise errors[source]

    try:
        await choice.dial(FIRST, 2380, attempt)
    except OSError as error:
        tried.append(type(error))
    return tried


@pytest.mark.parametrize(("certified", "is_accepted"), [(SECOND, True), (FIRST, True), ("127.0.0.3", False)])
async def test_the_certificate_must_list_one_of_the_two_sources(tmp_path, certified, is_accepted):
    ca = Authority(tmp_path)

    def reloader(name, host):
        pair = ca.issue(name, hosts=[host])
        files = {"cert_file": str(pair.cert), "key_file": str(pair.key), "trusted_ca_file": str(ca.cert)}
        return CertificateReloader(TlsSettings("peer", checks_address=True, **files))

    security, two = Dialing(reloader("one", certified), [SECOND]), Member(2)
    two.url = two.url.replace("http:", "https:")
    two.transport._add_tls = TlsAcceptor(reloader("two", FIRST)).add_tls
    async with running(two):
        assert (await probe(two.url, hello(channel=""), security) is not None) == is_accepted


@pytest.mark.parametrize("advertised", [[], [FIRST], [SECOND, FIRST], [FOREIGN], ["::1"], ["0.0.0.0"]])
async def test_there_is_one_attempt_without_a_usable_second_address(advertised):
    assert await attempts(SourceChoice(advertised), {"": TimeoutError}) == ["", TimeoutError]


async def test_loopback_is_left_to_the_kernel(monkeypatch):
    monkeypatch.undo()
    assert await attempts(SourceChoice([SECOND])) == [""]


async def test_an_address_that_arrives_late_is_used(monkeypatch):
    choice = SourceChoice([SECOND])
    with monkeypatch.context() as patch:
        patch.setattr(source_address, "can_send", lambda *_: False)
        assert await attempts(choice) == [""]
    assert await attempts(choice) == [SECOND]


async def test_the_source_that_has_worked_comes_first():
    choice = SourceChoice([SECOND])
    assert await attempts(choice, {SECOND: TimeoutError}) == [SECOND, ""]
    assert await attempts(choice) == [""]
    assert await attempts(choice, {"": ConnectionResetError}) == ["", SECOND]
    assert await attempts(choice) == [SECOND]


async def test_a_refusal_is_final_only_directly_after_a_connection():
    choice, refused = SourceChoice([SECOND]), {SECOND: ConnectionRefusedError}
    await attempts(choice)
    assert await attempts(choice, refused) == [SECOND, ConnectionRefusedError]
    assert await attempts(choice, refused | {"": TimeoutError}) == [SECOND, "", TimeoutError]
    assert await attempts(choice, refused) == [SECOND, ""]


async def test_an_advertised_name_is_resolved_only_after_a_failure(monkeypatch):
    choice, lookups = SourceChoice(["one.test"]), []

    async def getaddrinfo(name, port, **options):
        lookups.append(name)
        return [(0, 0, 0, "", (SECOND, port))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    assert await attempts(choice) == [""] and not lookups
    assert await attempts(choice, {"": ConnectionResetError}) == ["", SECOND]


def test_a_secondary_address_belongs_to_the_host(monkeypatch):
    monkeypatch.setattr("kvstore.services.readiness.own_address.is_loopback", lambda host: False)
    assert not address.is_foreign(SECOND)
    assert all(map(address.is_foreign, [FOREIGN, "0.0.0.0", "224.0.0.1", "127.255.255.255"]))
