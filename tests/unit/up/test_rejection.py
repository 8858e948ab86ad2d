"""The agent advises a new join token only if the cluster rejects the host."""

import asyncio
import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from unittest import mock

import pytest
from cryptography import x509

from kvstore.certs.authority import Authority, Identity, new_key
from kvstore.client import Client, Tls
from kvstore.client.errors import Unreachable
from kvstore.hosts import joining, pem
from kvstore.pb.hosts_pb2 import EnrollRequest
from kvstore.shared.certs_layout import MEMBER_DNS_NAME
from kvstore.up.agent.health import FOLLOW, Health


def test_a_restarting_member_is_no_rejection_but_a_lasting_tls_failure_is():
    health = Health()
    with mock.patch("kvstore.up.agent.health.time") as clock:
        for second in range(30):
            clock.monotonic.return_value = second
            with health.attempt(FOLLOW):
                raise Unreachable("closed", by_tls=second % 2 == 1 or second > 20)
            assert health.is_rejected == ("join token" in health.problem) == (second >= 25)


@pytest.mark.parametrize("request_kind", ["read", "enrollment"])
@pytest.mark.parametrize("starts_in_days", [1, -3], ids=["not yet valid", "expired"])
async def test_only_a_certificate_from_the_future_points_to_the_clocks(
    tmp_path, monkeypatch, starts_in_days, request_kind
):
    monkeypatch.setattr("kvstore.up.agent.health.TOLERANCE_S", 0)
    ca, key = Authority.create(new_key(), timedelta(days=9)), new_key()
    certificate = ca.issue(
        Identity(
            x509.Name.from_rfc4514_string("OU=first"),
            (x509.IPAddress(ip_address("127.0.0.1")), x509.DNSName(MEMBER_DNS_NAME)),
        ),
        key,
        timedelta(days=starts_in_days + 1),
        is_server=True,
        start=datetime.now(UTC) + timedelta(days=starts_in_days),
    )
    (tmp_path / "ca.crt").write_text(pem.of_certificates(ca.certificate))
    (tmp_path / "server.pem").write_text(pem.of_certificates(certificate) + pem.of_key(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    health, tls = Health(), Tls(str(tmp_path / "ca.crt"))
    async with await asyncio.get_running_loop().create_server(
        asyncio.Protocol, "127.0.0.1", 0, ssl=context
    ) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with health.attempt(FOLLOW):
            if request_kind == "enrollment":
                await joining.renew(tls, [url], mock.Mock(request=EnrollRequest))
            else:
                async with Client(url, tls=tls, wait_for_endpoints=False) as client:
                    await client.members()
    if starts_in_days > 0:
        assert "check the hosts' clocks" in health.problem and "join token" not in health.problem
    else:
        assert "certificate has expired" in health.problem and "clocks" not in health.problem
