"""Turns the flags of `kvctl up` and `kvctl host` into the settings that managed/settings.py describes.

The functions raise InvalidFlag.
"""

import os
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvstore.certs.names import CertsError, parse_members
from kvstore.hosts.records import HostsError
from kvstore.services.certificates.secret import read_eab_key
from kvstore.up.managed.settings import EAB_KEY, NONE
lazy from kvstore.member.settings.values import archive_url

RETENTION = "KVSTORE_ARCHIVE_RETENTION"
_S3_VARIABLES = (
    *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"),
    *("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_CHECKSUM_ALGORITHM"),
)


class InvalidFlag(HostsError):
    """The value of a flag, or the content of the file that it names, is invalid."""


def checked_address(name: str, address: str) -> str:
    """Validates --name and --address, which may be empty, and returns the address in its normal form."""
    if name and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,47}", name):
        raise InvalidFlag(
            f'invalid --name "{name}": expected up to 48 letters, digits, dots, hyphens and underscores'
        )
    if {",", "="} & set(address):
        raise InvalidFlag(f'invalid --address "{address}": expected one IP address or DNS name')
    try:
        return address and parse_members([f"host={address}"])[0].hosts[0]
    except CertsError as error:
        raise InvalidFlag(f"--address: {error}") from None


def https_settings(options: Mapping[str, Any]) -> dict[str, str]:
    """Returns the HTTPS settings. "acme_eab_key_file" stands for the key until with_keys() reads it."""
    settings = {name: options[name] for name in ("acme_email", "acme_directory", "acme_eab_kid")}
    settings["acme_eab_key_file"] = options["acme_eab_key_file"] and os.path.abspath(
        options["acme_eab_key_file"]
    )
    settings["acme_cacert"] = options["acme_cacert"] and read_certificates(options["acme_cacert"])
    settings["https"] = "true" if any(options["tls_cert"]) else ""
    return {name: value for name, value in settings.items() if value}


def read_certificates(path: str) -> str:
    """Returns the certificates in a PEM file. A key in the same file must not be shared with other hosts."""
    blocks = re.findall(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", _read(path), re.DOTALL)
    if not blocks:
        raise InvalidFlag(f"{path} contains no PEM certificate")
    return "".join(f"{block}\n" for block in blocks)


def archive_location(url: str) -> dict[str, str]:
    """Returns the settings for an archive's URL, with the S3 settings from this process's environment."""
    try:
        archive_url(url)
    except ValueError as error:
        raise InvalidFlag(f"invalid --archive: {error}") from None
    names = _S3_VARIABLES if url.startswith("s3:") else ()
    return {"url": url} | {name: os.environ[name] for name in names if os.environ.get(name)}


def archive_settings(url: str) -> dict[str, str]:
    """Returns the settings for --archive, or else for the member's variables, or {} if there is no archive. "key_file"
    stands for the key until with_keys() reads it. An archive from the variables stays unencrypted if it has no key."""
    own_url, key_file, retention = (
        os.environ.get(f"KVSTORE_ARCHIVE_{name}") or os.environ.get(f"ETCD_ARCHIVE_{name}", "")
        for name in ("URL", "KEY_FILE", "RETENTION")
    )
    if not (url or own_url):
        return {}
    more = {
        "key_file": key_file and os.path.abspath(key_file),
        "key": "" if url else NONE,
        RETENTION: retention,
    }
    return archive_location(url or own_url) | {name: value for name, value in more.items() if value}


def with_keys(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the flags of a running `kvctl up`, with the content of each key file instead of its path."""
    archive = dict(flags["archive"])
    if path := archive.pop("key_file", ""):
        archive["key"] = read_keys(path)
    settings = dict(flags["settings"])
    if path := settings.pop("acme_eab_key_file", ""):
        try:
            settings[EAB_KEY] = read_eab_key(path)
        except ValueError as error:
            raise InvalidFlag(f"--acme-eab-key-file: {error}") from None
    return {**flags, "archive": archive, "settings": settings}


def read_keys(path: str) -> str:
    keys = re.sub("#.*", "", _read(path)).split()
    if not keys or not all(re.fullmatch("[0-9a-fA-F]{64}", key) for key in keys):
        raise InvalidFlag(
            f"{path} must contain 64 hexadecimal digits per line, as from `openssl rand -hex 32`"
        )
    return "\n".join(keys)


def _read(path: str) -> str:
    try:
        return Path(path).read_text("utf-8-sig", "replace")
    except OSError as error:
        raise InvalidFlag(f"cannot read {path}: {error.strerror}") from None
