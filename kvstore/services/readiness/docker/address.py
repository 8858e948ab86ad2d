"""Chooses the address of a container, and decides whether other hosts can use it. Pure.

Every host has its own loopback interface and its own bridge networks, and Docker assigns the same bridge addresses on
every host. From another host, such a host-local address leads to a different container or to nothing.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from kvstore.services.readiness.docker.labels import InvalidLabel, Labels, label_name
from kvstore.shared.instance import is_loopback, join_address

if TYPE_CHECKING:
    from kvstore.services.readiness.docker.containers import Container

ALL_ADDRESSES = ("", "0.0.0.0", "::")
MAX_ID_CHARACTERS = 128


@dataclass(slots=True)
class Site:
    """What is known about the engine's host and its networks."""

    # The address at which proxies reach published ports, from --host. If empty, the address is detected.
    host: str = ""
    name: str = ""  # the engine's host name
    remote_host: str = ""  # the host in the engine's URL, if that is another machine
    is_announcer_in_container: bool = False  # if so, the announcer's address is not the host's address
    allows_local_addresses: bool = False  # the user has stated that all proxies run on this host
    store_addresses: tuple[str, ...] = ()  # the IP addresses of the store's members
    _routed_networks: set[str] = field(default_factory=set)
    _bridge_subnets: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = field(default_factory=list)

    def set_networks(self, networks: Iterable[Mapping[str, Any]]) -> None:
        """Applies the response to GET /networks. Networks that it does not list are treated as bridges."""
        self._routed_networks, self._bridge_subnets = set(), []
        for network in networks:
            if network.get("Driver") != "bridge":
                self._routed_networks.add(network["Name"])
                continue
            for pool in (network.get("IPAM") or {}).get("Config") or ():
                if pool.get("Subnet"):
                    self._bridge_subnets.append(ipaddress.ip_network(pool["Subnet"], strict=False))

    def instance_id(self, container_name: str) -> str:
        """Returns the default ID of a container's instance: HOST:NAME."""
        host = self.name if not self.host or is_loopback(self.host) else self.host
        text = re.sub(r"^[^A-Za-z0-9]+|[^A-Za-z0-9._:-]", "", f"{host}:{container_name}")
        if len(text) <= MAX_ID_CHARACTERS:
            return text
        # The hyphen and the hash take 13 characters.
        return f"{text[: MAX_ID_CHARACTERS - 13]}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"

    def address_of(self, container: Container, labels: Labels) -> str:
        """Returns the address at which proxies reach the container; :PORT stands for this machine.

        The first address that applies is used:

        1. the container's IP address in the network named by kvstore.network;
        2. the host's address, if the container uses host networking;
        3. the published port;
        4. the container's IP address in its only network.

        If no address can be chosen, raises InvalidLabel with the remedy.
        """
        port = labels.port or _only_port(container, labels.prefix)
        if container.has_lost_network:
            raise InvalidLabel(
                "the container whose network it uses was restarted: restart this container too"
            )
        if labels.network:
            ip = container.networks.get(labels.network)
            if ip is None:
                network_names = ", ".join(sorted(container.networks)) or "none"
                raise InvalidLabel(
                    f"{label_name(container.labels, labels.prefix, 'network')}: the container is not in the network "
                    f"{labels.network!r}, but in: {network_names}"
                )
            return f"{ip}:{port}"
        if container.shares_host:
            return self._at_host(port)
        if bindings := container.published.get(port):
            # Prefer an address that other hosts can reach, and IPv4 to IPv6.
            ip, host_port = min(bindings, key=lambda binding: (self._is_local(binding[0]), ":" in binding[0]))
            return self._at_host(host_port) if ip in ALL_ADDRESSES else join_address(ip, host_port)
        if len(container.networks) == 1:
            (ip,) = container.networks.values()
            return f"{ip}:{port}"
        if container.networks:
            names = ", ".join(sorted(container.networks))
            raise InvalidLabel(
                f"it is in several networks: choose one with the label kvstore.network: {names}"
            )
        raise InvalidLabel(f"port {port} is not published, and the container has no IP address")

    def objection(self, container: Container, address: str) -> str:
        """Returns why the container must not get traffic at this address; "" if it may.

        If other hosts can reach the store, routers may run on those hosts, so host-local addresses must not be
        announced. An address given with --host is accepted as the user's decision.
        """
        ip = address.rpartition(":")[0]
        if self.allows_local_addresses or ip == self.host or all(map(self._is_local, self.store_addresses)):
            return ""
        networks = {name for name, network_ip in container.networks.items() if network_ip == ip}
        is_host_local = bool(networks - self._routed_networks) if networks else self._is_local(ip)
        if not is_host_local:
            return ""
        return (
            f"other hosts cannot reach {address}: publish the port on an address that they can reach, "
            "or pass --local-addresses to kvctl announce docker if all proxies run on this host"
        )

    def _at_host(self, port: int) -> str:
        if not self.host and self.is_announcer_in_container:
            raise InvalidLabel(
                "the announcer runs in a container and cannot detect the host's address: "
                "pass --host ADDRESS, or run the announcer in the host's network"
            )
        return f"{self.host or self.remote_host}:{port}"

    def _is_local(self, host: str) -> bool:
        """Returns whether the host is a loopback address or lies in one of the engine's bridge networks."""
        try:
            ip = ipaddress.ip_address(host.strip("[]"))
        except ValueError:
            return False
        return ip.is_loopback or any(ip in subnet for subnet in self._bridge_subnets)


def _only_port(container: Container, prefix: str) -> int:
    if len(container.exposed) == 1:
        return container.exposed[0]
    count = "no port" if not container.exposed else f"{len(container.exposed)} ports"
    raise InvalidLabel(f"it exposes {count}: set the label {prefix}port")
