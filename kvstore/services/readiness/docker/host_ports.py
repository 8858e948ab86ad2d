"""Decides which container has a port of the host. Pure.

Docker keeps containers' own addresses and published ports unique, but any container with host networking can name any
port, and its check passes whichever container listens there. A container that cannot bind its port usually exits, so
the port belongs to the container that has been running longest.
"""

from collections.abc import Iterable, Iterator

from kvstore.services.readiness.docker.address import ALL_ADDRESSES, Site
from kvstore.services.readiness.docker.description import Container, Phase

SUGGESTED_PORTS = range(20000, 32760)  # Linux's random ports begin at 32768.
RANGE_SIZE = 20  # A deployment needs two ports for each replica.


def free_ranges(containers: Iterable[Container]) -> Iterator[range]:
    """Yields disjoint ranges of ports, of which these containers publish none."""
    used = {
        port for container in containers for bindings in container.published.values() for _, port in bindings
    }
    ranges = (range(start, start + RANGE_SIZE) for start in SUGGESTED_PORTS[::RANGE_SIZE])
    return filter(used.isdisjoint, ranges)


def port_conflict(site: Site, container: Container, prefix: str, containers: Iterable[Container]) -> str:
    """Returns which other container has the port of the service with this label prefix, as a message, or ""."""
    if not container.shares_host or not (port := _port(container, prefix)):
        return ""
    addresses = (*ALL_ADDRESSES, site.host or ("127.0.0.1" if site.is_only_host else ""))

    def has_port(other: Container) -> bool:
        if not other.shares_host:
            return any((ip, port) in bindings for bindings in other.published.values() for ip in addresses)
        # A stopping or paused container may still listen, which is harmless only to a replica.
        return not other.exclusion and any(
            _port(other, other_prefix) == port
            and (other.phase is Phase.RUNNING or identity != container.services[prefix])
            for other_prefix, identity in other.services.items()
        )

    holder = min(
        (
            other
            for other in containers
            if other.phase not in (Phase.EXITED, Phase.RESTARTING) and has_port(other)
        ),
        key=lambda other: (other.shares_host, other.started_at, other.created, other.id),
        default=container,
    )
    if (holder.network_of or holder.id) == (container.network_of or container.id):
        return ""
    return f"container {holder.name} already uses port {port} of the host"


def _port(container: Container, prefix: str) -> int:
    """Returns a service's port, or 0. Other labels are not parsed, because a rejected container listens too."""
    if text := container.labels.get(prefix + "port", "").strip():
        return int(text) if text.isdecimal() and len(text) < 11 else 0
    return container.exposed.default
