"""Builds obstore's configuration from an s3:// URL and the AWS_* environment variables. Values are validated here,
because obstore panics on any value that it cannot put into a URL or an HTTP header."""

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from kvstore.member.archive.stores import StoreFailed, redacted

_ALIASES: Final = {"endpoint_url": "endpoint", "token": "session_token"}
_SECRETS: Final = ("secret_access_key", "session_token", "sse_customer_key_base64")
_FROM_ENVIRONMENT: Final = ("access_key_id", *_SECRETS, "region", "default_region", "checksum_algorithm")
"""The options that this module reads from AWS_* variables and validates. obstore reads the other variables itself."""
_ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ENDPOINT: Final = re.compile(
    r"https?://([\w.~%!$&'()*+,;=:-]*@)?(?P<host>[\w.-]+|\[[0-9a-f:.]+\])(:(?P<port>\d{1,5}))?(/[\w.~%:/-]*)?",
    re.ASCII | re.IGNORECASE,
)


@dataclass(frozen=True)
class Settings:
    """The location of an archive in a bucket, and the options for obstore's S3Store."""

    bucket: str
    prefix: str
    endpoint: str
    """The server's URL, or "" for Amazon S3."""
    options: dict[str, str] = field(repr=False)
    root_certificates: bytes = field(repr=False)

    def location(self, path: str) -> str:
        """Returns the name of a file or directory for messages."""
        name = "/".join(filter(None, (self.bucket, self.prefix, path)))
        return f"s3://{name} at {redacted(self.endpoint)}" if self.endpoint else f"s3://{name}"

    def without_secrets(self, text: str) -> str:
        """Removes credentials from a server's message. Values too short to be real credentials are not removed, because
        they could match ordinary words."""
        for name in _SECRETS:
            if len(secret := self.options.get(name, "")) >= 8:
                text = text.replace(secret, "xxxxx")
        return text


def read_settings(url: str, environment: Mapping[str, str]) -> Settings:
    """Returns the settings for an s3:// URL, whose options take precedence over the environment. Raises StoreFailed."""
    parts = urlsplit(url)
    bucket = parts.hostname or ""
    if not re.fullmatch(r"[a-z0-9._-]+", bucket):
        raise StoreFailed(f"invalid bucket name {bucket!r}: expected letters, digits, dots and hyphens")

    options: dict[str, str] = {}
    for name in _FROM_ENVIRONMENT:
        if value := environment.get(variable := f"AWS_{name.upper()}"):
            options[name] = _checked(name, value, variable)
    for pair in parts.query.split("&"):
        # parse_qs would turn the plus signs of a secret key into spaces.
        name, _, value = map(unquote, pair.partition("="))
        name = name.lower().removeprefix("aws_")
        name = _ALIASES.get(name, name)
        if value:
            options[name] = _checked(name, value, f"the archive URL's option {name!r}")

    # Each candidate is a pair: an endpoint or None, and a description of its source for error messages. The first
    # non-empty endpoint is used.
    candidates = [(options.pop(name, None), "the archive URL") for name in ("endpoint_url_s3", "endpoint")]
    candidates += [(environment.get(variable), variable) for variable in _ENDPOINT_VARIABLES]
    endpoint = next((_endpoint(text, source) for text, source in candidates if text), "")
    if endpoint:
        # Of obstore's two endpoint options, this one overrides every variable.
        options["aws_endpoint_url_s3"] = endpoint
    elif empty_sources := [source for text, source in candidates if text is not None]:
        raise StoreFailed(
            f"{empty_sources[0]} is empty: unset it to use Amazon S3, or set it to the server's URL"
        )

    certificates = b""
    if bundle := environment.get("AWS_CA_BUNDLE"):
        try:
            certificates = Path(bundle).read_bytes()
        except OSError as error:
            raise StoreFailed(f"cannot read AWS_CA_BUNDLE {bundle}: {error.strerror}") from None
        if b"-----BEGIN CERTIFICATE-----" not in certificates:
            raise StoreFailed(f"AWS_CA_BUNDLE {bundle} contains no certificate in PEM format")
    return Settings(bucket, parts.path.strip("/"), endpoint, options, certificates)


def _checked(name: str, value: str, source: str) -> str:
    value = value.strip()  # Kubernetes secrets often end with a newline
    if name.endswith("region") and not re.fullmatch(r"[\w.:-]+", value, re.ASCII):
        raise StoreFailed(f"invalid region {value!r} in {source}: expected a name such as eu-west-1")
    if name in _FROM_ENVIRONMENT and not (value.isascii() and value.isprintable()):
        raise StoreFailed(f"{source} contains a line break or another character that is not printable ASCII")
    return value


def _endpoint(text: str, source: str) -> str:
    text = text.strip()
    endpoint = text if "://" in text else f"https://{text}"
    match = _ENDPOINT.fullmatch(endpoint)
    if not match or int(match["port"] or 0) > 65535 or not _is_host(match["host"]):
        raise StoreFailed(
            f"invalid endpoint {redacted(endpoint)!r} in {source}: expected https://HOST[:PORT] or http://HOST[:PORT]"
        )
    return endpoint.rstrip("/")


def _is_host(host: str) -> bool:
    """Returns False for text that looks like an IP address but is not a valid one."""
    if host.startswith("[") or host.rpartition(".")[2].isdigit():
        try:
            ipaddress.ip_address(host.strip("[]"))
        except ValueError:
            return False
    return True
