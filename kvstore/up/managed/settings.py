"""The cluster's settings as a host caches them. All values are text, and a missing value equals "".

HTTPS      acme_email, acme_directory, acme_cacert (PEM), acme_eab_kid, acme_eab_key (encrypted with proxy.secret,
           which every host has), and https ("true" if certificates are supplied)
archive    url, key (lines of keys, "none", or "" for cluster.secret), and variables for the member in upper case
"""

import logging
from collections.abc import Mapping

from kvstore.up import layout
from kvstore.up.files import HostFiles
lazy from kvstore.hosts import vault
lazy from kvstore.hosts.records import HostsError

NONE = "none"
EAB_KEY = "acme_eab_key"

log = logging.getLogger(__name__)


def with_sealed_key(settings: Mapping[str, str], proxy_secret: str) -> dict[str, str]:
    """Returns the HTTPS settings with their EAB key encrypted, so that exports and backups do not disclose the key."""
    if not (key := settings.get(EAB_KEY)):
        return dict(settings)
    return {**settings, EAB_KEY: vault.sealed(proxy_secret, EAB_KEY, key.encode())[EAB_KEY].decode()}


def save(files: HostFiles, settings: Mapping[str, str]) -> None:
    """Caches the HTTPS settings. A change restarts the proxy. Raises OSError."""
    if certificate := settings.get("acme_cacert"):
        files.write(layout.ACME_CA, certificate)
    if sealed_key := settings.get(EAB_KEY):
        _save_eab_key(files, sealed_key)
    files.write_object(layout.SETTINGS, dict(settings))
    if not sealed_key:
        files.remove(layout.ACME_EAB_KEY)


def _save_eab_key(files: HostFiles, sealed_key: str) -> None:
    try:
        key = vault.unsealed(files.read(layout.PROXY_SECRET).strip(), EAB_KEY, sealed_key.encode())
    except HostsError:  # This must not keep the agent from renewing the host's certificates.
        log.warning(
            "cannot decrypt the EAB key with proxy.secret: set the key again with `kvctl host settings`"
        )
    else:
        files.write(layout.ACME_EAB_KEY, f"{key.decode()}\n")


def save_archive(files: HostFiles, archive: Mapping[str, str]) -> None:
    """Caches the archive settings. A change restarts the member. Raises OSError."""
    files.remove(layout.ARCHIVE_SEEN)
    if archive.get("url") and archive.get("key") != NONE:
        # The first key encrypts. The cluster's secret stays in the list, to read what it has encrypted earlier.
        keys = [*archive.get("key", "").split(), files.secret()]
        files.write(layout.ARCHIVE_KEY, "".join(f"{key}\n" for key in dict.fromkeys(keys)))
    files.write_object(layout.ARCHIVE, dict(archive))
