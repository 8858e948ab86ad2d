"""Reading the expiry dates of certificates, and logging them."""

import base64
import contextlib
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from hypothesis import given
from hypothesis import strategies as st

from kvstore import log
from kvstore.transport.tls.der import first_to_expire
from kvstore.transport.tls.expiry import DAY_S, Expiry, ExpiryLog

KEY = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32))
DATES = st.datetimes(datetime(1960, 1, 1), datetime(2100, 1, 1)) | st.just(datetime(9999, 12, 31, 23, 59, 59))


def certificate(not_after, common_name):
    names = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "kvstore")]
    if common_name:
        names.append(x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name))
    issuer = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "issuer")])
    builder = x509.CertificateBuilder(
        issuer, x509.Name(names), KEY.public_key(), 1, datetime(1950, 1, 1), not_after
    )
    return builder.sign(KEY, None)


@given(st.lists(st.tuples(DATES, st.text(max_size=16)), min_size=1, max_size=3), st.booleans())
def test_the_earliest_date_in_a_file_is_found(specs, has_crlf):
    pem = b"a comment\n".join(certificate(*spec).public_bytes(serialization.Encoding.PEM) for spec in specs)
    expected = min((date.replace(microsecond=0, tzinfo=UTC).timestamp(), name) for date, name in specs)
    assert first_to_expire(pem.replace(b"\n", b"\r\n") if has_crlf else pem) == expected


@given(st.integers(0, 150), st.binary(max_size=3), st.integers(0, 300))
def test_a_corrupt_certificate_raises_only_value_error(offset, inserted, size):
    der = certificate(datetime(2030, 1, 1), "m1").public_bytes(serialization.Encoding.DER)
    body = base64.encodebytes((der[:offset] + inserted + der[offset + 1 :])[:size])
    with contextlib.suppress(ValueError):
        first_to_expire(b"-----BEGIN CERTIFICATE-----\n" + body + b"-----END CERTIFICATE-----\n")


def test_a_file_without_certificates_is_rejected():
    with pytest.raises(ValueError, match="PEM"):
        first_to_expire(b"")


def test_a_certificate_is_logged_daily_for_30_days_and_when_it_expires(monkeypatch):
    lines = []
    for level in ("warn", "error"):
        monkeypatch.setattr(log, level, lambda text, **fields: lines.append((text, fields.get("days_left"))))
    expiry_log, expiry = ExpiryLog(is_self_signed=False), Expiry("peer", "certificate", "f", "", 100 * DAY_S)
    for day in (69.9, 70.1, 70.9, 71.2, 99.9, 100.1, 100.2):
        expiry_log.check([expiry], day * DAY_S)
    soon = "TLS certificate expires soon"
    assert lines == [(soon, 29), (soon, 28), (soon, 0), ("TLS certificate has expired", None)]
