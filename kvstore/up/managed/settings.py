"""The cluster's settings as a host caches them. All values are text, and a missing value equals "".

HTTPS      acme_email, acme_directory, acme_cacert (PEM), and https ("true" if certificates are supplied)
archive    url, key (lines of keys, "none", or "" for cluster.secret), and variables for the member in upper case
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.up import layout
from kvstore.up.managed.files import HostFiles

NONE = "none"


def save(files: HostFiles, settings: Mapping[str, str]) -> None:
    """Caches the HTTPS settings. A change restarts the proxy. Raises OSError."""
    if certificate := settings.get("acme_cacert"):
        files.write(layout.ACME_CA, certificate)
    files.write_object(layout.SETTINGS, dict(settings))


def save_archive(files: HostFiles, archive: Mapping[str, str]) -> None:
    """Caches the archive settings. A change restarts the member. Raises OSError."""
    files.remove(layout.ARCHIVE_SEEN)
    if archive.get("url") and archive.get("key") != NONE:
        # The first key encrypts. The cluster's secret stays in the list, to read what it has encrypted earlier.
        keys = [*archive.get("key", "").split(), files.secret()]
        files.write(layout.ARCHIVE_KEY, "".join(f"{key}\n" for key in dict.fromkeys(keys)))
    files.write_object(layout.ARCHIVE, dict(archive))
