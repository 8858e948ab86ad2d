"""kvstore/transport/tls/contexts.py and reloader.py: loading certificates, and reloading changed files."""

import logging
import os
import ssl

import pytest
from cryptography.hazmat.primitives import serialization

from kvstore.transport.tls import contexts
from kvstore.transport.tls.contexts import load
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.settings import TlsSettings
from tests.support.fixtures.tls_handshake import handshake
from tools.launcher.certificates import KeyPair, client_context


def settings_of(pair, **more):
    fields = {"cert_file": str(pair.cert), "key_file": str(pair.key), **more}
    return TlsSettings("client", **fields)


def serial_of(reloader, authority):
    """Returns the serial number of the server's current certificate, as seen in an in-memory handshake."""
    client = client_context(authority.cert)
    certificate = handshake(reloader.current().server, client, "localhost")
    return int(str(certificate["serialNumber"]), 16)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"cert_file": "/nowhere.pem"}, "open /nowhere.pem: no such file or directory"),
        ({"trusted_ca_file": "/nowhere.pem"}, "open /nowhere.pem: no such file or directory"),
        ({"crl_file": "/nowhere.crl"}, "open /nowhere.crl: no such file or directory"),
        ({"key_file": "{key}"}, "does not match public key"),
        ({"cert_file": "{key}"}, "cannot load certificate"),
        ({"trusted_ca_file": "{key}"}, "cannot load CA"),
        ({"crl_file": "{cert}"}, "cannot read revocation list"),
        ({"key_file": "{locked}"}, "the private key is encrypted"),
        ({"cipher_suites": ("TLS_RSA_WITH_RC4_128_SHA",)}, "is not offered by OpenSSL"),
        (
            {"cipher_suites": ("TLS_AES_128_GCM_SHA256",), "max_version": "TLS1.2"},
            "--cipher-suites has no suite for TLS1.2",
        ),
    ],
)
def test_errors_name_the_file(server, alice, tmp_path, fields, message):
    encrypted_key = tmp_path / "locked.key"
    key = serialization.load_pem_private_key(server.key.read_bytes(), None)
    encrypted_key.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    paths = {"{key}": str(alice.key), "{cert}": str(alice.cert), "{locked}": str(encrypted_key)}
    resolved_fields = {name: paths.get(str(value), value) for name, value in fields.items()}
    with pytest.raises(TlsError) as raised:
        load(settings_of(server, **resolved_fields))
    assert message in str(raised.value)


def test_ciphers_and_versions(server):
    suites = ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "TLS_AES_128_GCM_SHA256")
    context = load(settings_of(server, cipher_suites=suites)).server
    tls12_ciphers = [cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] != "TLSv1.3"]
    assert tls12_ciphers == ["ECDHE-ECDSA-AES256-GCM-SHA384"]
    assert context.minimum_version == ssl.TLSVersion.TLSv1_2
    assert load(settings_of(server, min_version="TLS1.3")).server.minimum_version == ssl.TLSVersion.TLSv1_3
    only13 = load(settings_of(server, cipher_suites=("TLS_AES_128_GCM_SHA256",))).server
    assert only13 is not None and only13.minimum_version == ssl.TLSVersion.TLSv1_3


@pytest.mark.parametrize("pem", [False, True])
def test_revocation_lists_in_pem_and_der(authority, server, pem):
    path = authority.revoke("both", 5, 7, pem=pem)
    assert load(settings_of(server, crl_file=str(path))).revoked == {5, 7}


def test_changed_symbolic_link_is_noticed(authority, tmp_path):
    """Kubernetes updates the files of a secret in this way."""
    for name in ("one", "two"):
        folder = tmp_path / name
        folder.mkdir()
        pair = authority.issue(name)
        os.rename(pair.cert, folder / "tls.crt")
        os.rename(pair.key, folder / "tls.key")
    link = tmp_path / "data"
    link.symlink_to(tmp_path / "one")
    reloader = CertificateReloader(settings_of(KeyPair(link / "tls.crt", link / "tls.key", 0)))
    old_serial = serial_of(reloader, authority)
    other = tmp_path / "other"
    other.symlink_to(tmp_path / "two")
    other.rename(link)
    assert serial_of(reloader, authority) != old_serial


def test_invalid_change_is_ignored_and_logged_once(authority, writable_pair, caplog):
    reloader = CertificateReloader(settings_of(writable_pair))
    valid_pem = writable_pair.cert.read_bytes()
    assert reloader.current() is reloader.current(), "nothing has changed, so nothing is read"
    with caplog.at_level(logging.INFO, logger="kvstore"):
        writable_pair.cert.write_bytes(valid_pem[: len(valid_pem) // 2])
        assert [serial_of(reloader, authority) for _ in range(3)] == [writable_pair.serial] * 3
        writable_pair.cert.unlink()
        assert serial_of(reloader, authority) == writable_pair.serial
        writable_pair.cert.write_bytes(valid_pem)
        assert serial_of(reloader, authority) == writable_pair.serial
    messages = [record.getMessage() for record in caplog.records]
    assert messages == [
        "cannot use the changed TLS files; keeping the previous certificates",
        "cannot use the changed TLS files; keeping the previous certificates",
        "reloaded TLS certificates",
    ]


def test_temporarily_unreadable_files_are_retried(authority, writable_pair, monkeypatch):
    reloader = CertificateReloader(settings_of(writable_pair))
    new_pair = authority.issue("newer")
    os.replace(new_pair.cert, writable_pair.cert)
    os.replace(new_pair.key, writable_pair.key)

    def no_descriptor_left(*_):
        raise TlsError("open: too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(contexts, "_check_readable", no_descriptor_left)
        assert serial_of(reloader, authority) == writable_pair.serial
    assert serial_of(reloader, authority) == new_pair.serial
