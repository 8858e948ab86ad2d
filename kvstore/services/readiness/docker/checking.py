"""Decides how a container is checked. Pure."""

import re

from kvstore.services.readiness.checks.probe import AND, CheckTarget, Forwarding, routed_host, split_checks
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.description import Container
from kvstore.services.readiness.docker.labels import Labels

_LOOPBACK_CHECK = re.compile(
    r"(?P<start>https?://(?:[^/@]*@)?|tcp:|grpc:)(?:localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<rest>[/?].*|)"
)


def with_check(site: Site, container: Container, labels: Labels, address: str) -> Labels:
    """Returns the labels with the effective check of the container, which is announced at `address`."""
    is_forwarded = not container.shares_host and address.rpartition(":")[0] not in container.networks.values()
    direct_address = site.direct_address(container, labels)
    check = AND.join(_at_container(part, site, container, labels) for part in split_checks(labels.check))
    # An announcer elsewhere may be unable to reach a container that the proxies can reach.
    is_reachable = (
        direct_address or site.is_only_host or (site.is_local and (is_forwarded or container.shares_host))
    )
    if labels.prefix + "check" not in container.labels and (
        is_reachable or labels.prefix in container.doubtful_services
    ):
        check = "tcp"
    is_forwarded = is_forwarded and not direct_address
    target = CheckTarget(
        address=direct_address if check == "tcp" else "",
        host=routed_host(labels.instance) if _is_for_container(labels.check) else "",
        is_forwarded=is_forwarded,
        forwarding=_forwarding(site, container) if is_forwarded else None,
    )
    return labels._replace(check=check, target=target)


def _forwarding(site: Site, container: Container) -> Forwarding | None:
    """Describes the published ports under the engines whose containers never have a direct address."""
    if site.habits.has_unique_veths and not site.is_rootless:
        return None
    ports = [(host_port, port) for port, bindings in container.published.items() for _, host_port in bindings]
    return Forwarding(container.id, container.pid, tuple(sorted(ports)), site.is_rootless)


def _is_for_container(check: str) -> bool:
    return all(part.startswith("/") or _LOOPBACK_CHECK.fullmatch(part) for part in split_checks(check))


def _at_container(check: str, site: Site, container: Container, labels: Labels) -> str:
    """Points a check of localhost at the container, unless the check names one of its published ports."""
    match = _LOOPBACK_CHECK.fullmatch(check)
    if match is None or container.shares_host:
        return check
    port = int(match["port"] or (443 if check.startswith("https") else 80))
    if any(port == host_port for bindings in container.published.values() for _, host_port in bindings):
        return check
    at_port = labels._replace(port=port)
    address = site.direct_address(container, at_port) or site.address_of(container, at_port)
    return f"{match['start']}{'127.0.0.1' if address.startswith(':') else ''}{address}{match['rest']}"
