"""Tests how certificates are stored as keys and values, and which of several certificates is chosen for a host."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.services.certificates.records import (
    Account,
    Certificate,
    Order,
    Records,
    Site,
    authority_name,
    decode,
    encode,
    is_certifiable,
    supplied_key,
)
from kvstore.services.certificates.secret import create_secret, read_secret
from kvstore.services.certificates.status import Status, status_of

# Each record is paired with its stored encoding in version 1.
STORED = [
    (
        Certificate("PEM", "a2V5", "0123", 1000, 86_401_000, 2500, "a.b"),
        b'{"version":1,"chain":"PEM","key":"a2V5","secret_id":"0123","not_before":"1970-01-01T00:00:01.000Z",'
        b'"not_after":"1970-01-02T00:00:01.000Z","obtained":"1970-01-01T00:00:02.500Z","renewal_id":"a.b"}',
    ),
    (
        Order("https://ca.example/1", "a2V5", "0123", "t.p", 1, (1000,), 2, 3000, "dns", 4000, 5000, 6000),
        b'{"version":1,"url":"https://ca.example/1","key":"a2V5","secret_id":"0123","challenge":"t.p",'
        b'"rejections":1,"rejected":["1970-01-01T00:00:01.000Z"],"outages":2,"retry":"1970-01-01T00:00:03.000Z",'
        b'"error":"dns","renew":"1970-01-01T00:00:04.000Z","check":"1970-01-01T00:00:05.000Z",'
        b'"updated":"1970-01-01T00:00:06.000Z"}',
    ),
    (Account("a2V5", "0123"), b'{"version":1,"key":"a2V5","secret_id":"0123"}'),
]
JSON = st.recursive(st.none() | st.booleans() | st.integers() | st.text(max_size=5), st.lists, max_leaves=3)


@pytest.mark.parametrize(("record", "value"), STORED)
def test_version_1_is_read_and_written_unchanged(record, value):
    assert encode(record) == value
    assert decode(type(record), value[:-1] + b',"later":true}') == record


@given(st.sampled_from(STORED), st.data())
def test_a_value_with_a_changed_field_is_rejected_or_can_be_written_again(stored, data):
    record, fields = stored[0], json.loads(stored[1])
    fields[data.draw(st.sampled_from(sorted(fields)))] = data.draw(JSON)
    try:
        decoded = decode(type(record), json.dumps(fields).encode())
    except ValueError:
        return
    assert decode(type(record), encode(decoded)) == decoded


def test_unexpired_supplied_exactly_matching_and_newer_certificates_are_preferred():
    records, site = Records(), Site("a.shop.example", "ca")
    worst_to_best = [
        (site._replace(authority="staging").key("issued"), "staging"),
        (site.key("issued"), "ca"),
        (supplied_key("*.shop.example"), "supplied"),
        (supplied_key("a.shop.example"), "supplied"),
    ]
    for number, (key, source) in enumerate(worst_to_best, 1):
        records.put(key, encode(Certificate("PEM", not_after_ms=9000 - number, obtained_ms=number)), number)
        assert status_of(records, site.name, 0) == Status(source, 0, 9000 - number, "", 0)
    assert status_of(records, site.name, 8997).source == "ca"
    for host in ("shop.example", "b.a.shop.example", ".shop.example"):
        assert records.candidates(host, 0) == []
    for key, _ in worst_to_best:
        records.delete(key)
    assert records == Records()


def test_only_the_error_of_the_latest_attempt_is_shown():
    records = Records()
    records.put(Site("a", "staging").key("orders"), encode(Order(error="dns", retry_ms=5, updated_ms=1)), 1)
    assert status_of(records, "a", 0)[:5] == ("", 0, 0, "dns", 5)
    records.put(Site("a", "ca").key("orders"), encode(Order(updated_ms=2)), 2)
    assert status_of(records, "a", 0).error == ""


def test_addresses_and_localhost_need_no_certificate():
    assert not any(map(is_certifiable, ["", "10.0.0.1", "[", "localhost", "shop.localhost"]))
    assert all(map(is_certifiable, ["shop.example", "*.shop.example", "intranet"]))


def test_the_name_of_a_ca_is_one_key_segment():
    assert authority_name("https://CA.example:8443/acme/directory") == "ca.example-8443-acme-directory"


def test_a_secret_is_private_and_never_overwritten(tmp_path):
    path = tmp_path / "secret"
    create_secret(str(path))
    secret = read_secret(str(path))
    create_secret(str(path))
    assert [*tmp_path.iterdir()] == [path] and path.stat().st_mode & 0o777 == 0o600
    assert secret.password not in repr(secret)
    path.write_text(f"\ufeff{secret.password.upper()}\r\n")
    assert read_secret(str(path)) == secret
    for content in ("", "password", secret.password[:-2]):
        path.write_text(content)
        with pytest.raises(ValueError, match="64 hexadecimal digits"):
            read_secret(str(path))
