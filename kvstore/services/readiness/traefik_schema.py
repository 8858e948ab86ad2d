"""The keys that Traefik's etcd provider reads. Pure.

    traefik/http/services/SERVICE/loadbalancer/servers/ID/{url,weight}    of one instance
    traefik/http/services/SERVICE/loadbalancer/passhostheader             shared by all instances
    traefik/http/routers/SERVICE/{rule,service,entrypoints/N}             shared
    traefik/http/routers/SERVICE/middlewares/99                           shared: refers to the middleware below
    traefik/http/middlewares/SERVICE-retry/retry/attempts                 shared

The last two keys are a retry middleware: if an instance has just died, requests that got no connection are sent to
another instance.

Traefik reads servers, entrypoints and middlewares as lists, in the order of the last part of their keys. The index 99
leaves room for middlewares that should run before the retry middleware.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.shared.instance import Instance

WRITER_KEY = "/kvstore/traefik/writer"  # held by the one `kvctl route traefik` process that may write
ROOT = "traefik/http"
SCHEMES = ("http", "https", "h2c")
ATTEMPTS = 4


@dataclass(frozen=True, slots=True)
class Route:
    """A Traefik router for a service."""

    rule: str  # in Traefik's syntax
    entrypoints: tuple[str, ...] = ()  # names of Traefik's entrypoints; () selects Traefik's defaults


def traefik_name(service: str) -> str:
    """Returns the service's name in Traefik. Traefik reads a key segment of digits as a list index, so such a name
    gets a leading underscore, which no other service's name can have."""
    return f"_{service}" if service.isdigit() else service


def server_prefix(instance: Instance) -> str:
    return f"{ROOT}/services/{traefik_name(instance.service)}/loadbalancer/servers/{instance.id}/"


def server_keys(instance: Instance) -> dict[str, str]:
    """Returns the keys of one instance. Its protocol must be one of SCHEMES."""
    prefix = server_prefix(instance)
    url = f"{instance.protocol}://{instance.address}"
    return {f"{prefix}url": url, f"{prefix}weight": str(instance.weight)}


def shared_keys(service: str, route: Route) -> dict[str, str]:
    """Returns the keys that all instances of the service share."""
    service = traefik_name(service)
    router = f"{ROOT}/routers/{service}"
    keys = {
        f"{ROOT}/services/{service}/loadbalancer/passhostheader": "true",
        f"{router}/rule": route.rule,
        f"{router}/service": service,
        f"{router}/middlewares/99": f"{service}-retry",
        f"{ROOT}/middlewares/{service}-retry/retry/attempts": str(ATTEMPTS),
    }
    return keys | {f"{router}/entrypoints/{number}": name for number, name in enumerate(route.entrypoints)}


def ranges_between(prefix: str, keys: list[str]) -> list[tuple[str, str]]:
    """Returns half-open ranges that cover every key under `prefix` except `keys`. `prefix` must end with a slash."""
    # "0" is the character after "/", so the last edge is the end of the prefix's range.
    edges = [prefix, *(edge for key in sorted(keys) for edge in (key, f"{key}\0")), prefix[:-1] + "0"]
    pairs = zip(edges[::2], edges[1::2])
    return [(first, end) for first, end in pairs if first != end]
