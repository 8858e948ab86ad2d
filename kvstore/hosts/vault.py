"""The values that are encrypted with cluster.secret: CA keys, the proxy secret and the archive's settings.

A value is the base64 form of a 12-byte nonce and an AES-256-GCM ciphertext. Its key in the store is the associated
data, so one value cannot stand in for another. Functions raise HostsError.
"""

import base64
import os
from collections.abc import Mapping

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore import client as aio
from kvstore.certs.authority import Authority, issuers_of
from kvstore.hosts import pem, store
from kvstore.hosts.records import Fleet, HostsError, decode_settings, encode_settings, fingerprint

NONCE_BYTES = 12


def sealed(secret: str, key: str, value: bytes) -> dict[str, bytes]:
    """Returns the key with its encrypted value."""
    nonce = os.urandom(NONCE_BYTES)
    return {key: base64.b64encode(nonce + AESGCM(bytes.fromhex(secret)).encrypt(nonce, value, key.encode()))}


def _open(fleet: Fleet, secret: str, key: str) -> bytes:
    if key not in fleet.values:
        raise HostsError(f"the key {key} is missing from the store")
    return unsealed(secret, key, fleet.values[key])


def unsealed(secret: str, key: str, value: bytes) -> bytes:
    """Returns the plaintext of a value from sealed()."""
    try:
        data = base64.b64decode(value)
        return AESGCM(bytes.fromhex(secret)).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], key.encode())
    except InvalidTag, ValueError:
        raise HostsError(
            "the secret does not decrypt this cluster's keys: expected cluster.secret from one of its member hosts"
        ) from None


def authority(fleet: Fleet, secret: str) -> Authority:
    """Returns the CA that signs new certificates."""
    cluster = fleet.managed()
    trusted = pem.certificates(cluster.bundle)
    ca = trusted[cluster.fingerprints.index(cluster.signer)]
    key = pem.key(_open(fleet, secret, store.CA_KEYS + cluster.signer).decode())
    return Authority(ca, key, issuers_of(ca, trusted))


def sealed_ca_key(secret: str, ca: Authority) -> dict[str, bytes]:
    """Returns the store's key for a CA's private key, with its encrypted value."""
    name = fingerprint(pem.of_certificates(ca.certificate))
    return sealed(secret, store.CA_KEYS + name, pem.of_key(ca.key).encode())


def check_secret(fleet: Fleet, secret: str) -> None:
    """Raises HostsError unless the cluster is managed and the secret decrypts its CA key."""
    _open(fleet, secret, store.CA_KEYS + fleet.managed().signer)


def proxy_secret(fleet: Fleet, secret: str) -> str:
    return _open(fleet, secret, store.PROXY_SECRET_KEY).decode()


def archive(fleet: Fleet, secret: str) -> dict[str, str]:
    """Returns the archive's settings, which are empty if there is no archive."""
    if store.ARCHIVE_KEY not in fleet.values:
        return {}
    return decode_settings(_open(fleet, secret, store.ARCHIVE_KEY))


async def write_archive(client: aio.Client, secret: str, settings: Mapping[str, str]) -> None:
    """Replaces the archive's settings. Their key exists only if there are any. Also raises ClientError."""
    check_secret(await store.load(client), secret)  # No host could read a value with the wrong secret.
    if not settings:
        await client.delete(store.ARCHIVE_KEY)
        return
    value = sealed(secret, store.ARCHIVE_KEY, encode_settings(settings))[store.ARCHIVE_KEY]
    await client.put(store.ARCHIVE_KEY, value)
