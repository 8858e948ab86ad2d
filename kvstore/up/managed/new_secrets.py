"""Replaces a cluster's CA and secrets during a recovery, while no other client can reach the store.

Invariant: a secret is on disk before it encrypts anything, so a repetition can decrypt whatever an interrupted attempt
has left. Each attempt creates its own secret, because any existing file may have leaked. Operations raise ClientError,
HostsError and OSError.
"""

import contextlib
import hmac
import secrets

from kvstore.certs.authority import Authority
from kvstore.client import Client
from kvstore.hosts import founding, store, users, vault
from kvstore.hosts.records import IDENTITIES, MEMBER, SETTINGS_KEY, TOKENS, Fleet, HostsError, encode_settings
from kvstore.services.certificates.rekeying import rekey
from kvstore.services.certificates.secret import SECRET_BYTES, Secret
from kvstore.up.files import HostFiles
from kvstore.up.flags import RETENTION
from kvstore.up.managed import kept_secrets
from kvstore.up.managed.settings import NONE

COMPACTION_S = 3600.0
"""The time limit for the compaction in seconds, which allows for a long history on a slow disk."""
_NO_ARCHIVE = {"url": ""}
"""Unlike missing settings, these override an archive in a host's own variables, whose key may have leaked."""


def secret_of(fleet: Fleet, files: HostFiles) -> str:
    """Returns the secret in the host's directory that decrypts the records, or ""."""
    for secret in kept_secrets.read_all(files).values():
        with contextlib.suppress(HostsError):
            vault.check_secret(fleet, secret)
            return secret
    return ""


async def replace_all(client: Client, files: HostFiles, old: str, authority: Authority) -> str:
    """Replaces or deletes everything that the secret `old` protects, and returns the new secret."""
    fleet, new = await store.load(client), secrets.token_hex(SECRET_BYTES)
    kept_secrets.keep(files, old)
    kept_secrets.keep(files, new)
    archive = {}
    # Overwritten settings must not prevent the replacement.
    with contextlib.suppress(HostsError, ValueError):
        archive = vault.archive(fleet, old)
    for key in set(archive.get("key", "").split()) - {NONE}:
        kept_secrets.keep(files, key)
    retention = {RETENTION: archive[RETENTION]} if RETENTION in archive else {}
    earlier = [
        Secret(vault.proxy_secret(fleet, old)),
        *map(_proxy_secret, kept_secrets.read_all(files).values()),
    ]
    await rekey(client, earlier, _proxy_secret(new))

    await client.delete(TOKENS, prefix=True)
    await users.enable_authentication(client)
    for host_id in fleet.hosts:  # An enrollment creates these users again, without added passwords or roles.
        await users.delete(client, host_id, IDENTITIES[MEMBER])

    settings = {name: value for name, value in fleet.settings.items() if not name.startswith("acme_eab_")}
    values = {
        SETTINGS_KEY: encode_settings(settings),
        **vault.sealed(new, store.PROXY_SECRET_KEY, _proxy_secret(new).password.encode()),
        **vault.sealed(new, store.ARCHIVE_KEY, encode_settings(_NO_ARCHIVE | retention)),
    }
    await founding.replace_ca(client, new, authority, values)
    # Later backups would otherwise contain revisions that the old secrets decrypt.
    await client.compact((await store.load(client)).revision, physical=True, timeout_s=COMPACTION_S)
    return new


def _proxy_secret(secret: str) -> Secret:
    """Derives the proxy secret from a cluster's secret, so that one file on disk stands for both."""
    return Secret(hmac.digest(bytes.fromhex(secret), b"kvstore proxy secret", "sha256").hex())
