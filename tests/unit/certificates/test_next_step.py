"""The status of a certificate gives the reason and the next step."""

import pytest

from kvstore.services.certificates.records import (
    ROOT,
    Account,
    Certificate,
    Order,
    Preference,
    Records,
    encode,
)
from kvstore.services.certificates.status import status_of

NOW_MS = 1000
FRESH, OLD = (Certificate("PEM", not_after_ms=end_ms) for end_ms in (9000, 1100))
CA = {"authority": Preference("ca")}
PAUSED = {"accounts/ca": Account(error="limit", cause="account", retry_ms=5000)}
ORDER, ISSUED, SUPPLIED = "orders/{}/ca", "issued/{}/ca", "supplied/{}"


@pytest.mark.parametrize(
    ("host", "stored", "error", "step"),
    [
        ("a.example", {}, "", "--acme-email"),
        ("a.example", CA, "", "queued"),
        ("a.example", CA | {"locks/{}/ca": Order()}, "", "is ordering"),
        ("a.example", CA | {ISSUED: FRESH, "orders/{}/staging": Order(error="dns")}, "", ""),
        ("a.example", PAUSED, "limit", "paused"),
        ("a.example", PAUSED | {ISSUED: FRESH}, "", ""),
        ("a.example", PAUSED | {ISSUED: OLD}, "limit", "paused"),
        ("a.example", PAUSED | {SUPPLIED: FRESH}, "", ""),
        ("a.example", PAUSED | {SUPPLIED: OLD}, "limit", "paused"),
        ("a.example", PAUSED | {ORDER: Order(error="dns", retry_ms=2000)}, "limit", "paused"),
        ("a.example", PAUSED | {ORDER: Order(error="dns", retry_ms=6000)}, "dns", "renew a.example"),
        ("a.example", {ORDER: Order(error="503", cause="ca")}, "503", "the CA's status"),
        ("a.example", {ORDER: Order(error="rateLimited", cause="name")}, "rateLimited", "limits"),
        ("*.example", PAUSED, "", "wildcard"),
        ("nas.lan", {ORDER: Order(error="dns", cause="name")}, "dns", "--plain-http"),
        ("nas.box", {ORDER: Order(error="rejectedIdentifier")}, "rejectedIdentifier", "--plain-http"),
    ],
)
def test_the_reason_and_the_next_step(host, stored, error, step):
    records = Records()
    for key, record in stored.items():
        records.put((ROOT + key.format(host)).encode(), encode(record), 1)
    status = status_of(records, host, NOW_MS)
    assert status.error == error and step in status.next_step and bool(step) == bool(status.next_step)
