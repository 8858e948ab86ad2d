"""Settings for finding the initial members through a discovery service: --discovery (etcd's v2 protocol), or
--discovery-endpoints with --discovery-token (the v3 protocol)."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from kvstore.member.settings.values import ConfigError

_V3_NEEDS_BOTH = "--discovery-endpoints and --discovery-token must be used together: {} is missing"


@dataclass(frozen=True)
class DiscoverySettings:
    url: str  # for the v2 protocol, with the token as its path; "" selects the v3 protocol
    proxy: str  # the HTTP proxy for `url`
    endpoints: tuple[str, ...]  # for the v3 protocol: a running etcd or kvstore
    token: str
    dial_timeout_s: float
    request_timeout_s: float
    keepalive_time_s: float
    keepalive_timeout_s: float
    cacert: str
    cert: str
    key: str
    insecure_skip_tls_verify: bool
    user: str
    password: str


def from_flags(values: Mapping[str, Any]) -> DiscoverySettings | None:
    """Returns the discovery settings, or None if no discovery service is configured. Raises ConfigError."""
    url, endpoints, token = values["discovery"], values["discovery-endpoints"], values["discovery-token"]
    if not url and not endpoints and not token:
        return None
    if url and (endpoints or token):
        raise ConfigError(
            "--discovery and --discovery-endpoints both specify a discovery service: choose one"
        )
    if not url and not (endpoints and token):
        raise ConfigError(
            _V3_NEEDS_BOTH.format("--discovery-token" if endpoints else "--discovery-endpoints")
        )
    for flag in ("initial-cluster", "discovery-srv"):
        if values[flag]:
            raise ConfigError(f"--{flag} and a discovery service both specify the members: choose one")
    user, _, password = values["discovery-user"].partition(":")
    derived_fields = {
        "url": url.rstrip("/"),
        "user": user,
        "password": values["discovery-password"] or password,
    }
    direct_fields = {
        field.name: values[f"discovery-{field.name.removesuffix('_s').replace('_', '-')}"]
        for field in fields(DiscoverySettings)
        if field.name not in derived_fields
    }
    return DiscoverySettings(**direct_fields, **derived_fields)
