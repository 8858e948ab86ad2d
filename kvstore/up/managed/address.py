"""Finds a host's address, and moves the host to a new one. Operations raise CertsError, HostsError and OSError."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from kvstore.catalog.instance import LOOPBACK, is_loopback
from kvstore.certs.names import CertsError, ip_address
from kvstore.client import Client, ClientError
from kvstore.services.readiness.own_address import is_own_address, local_host
from kvstore.shared.certs_layout import MEMBER_CERT
from kvstore.transport.tls.source_address import can_send
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed.state import HostState
lazy from kvstore.hosts import founding, registrar
lazy from kvstore.up.managed import enrollment

if TYPE_CHECKING:
    from kvstore.certs.settings import Ports


def detect(endpoints: Iterable[str]) -> str:
    """Returns the source address toward the first endpoint to which this host has a route, or ""."""
    for endpoint in endpoints:
        destination = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}").hostname or ""
        source = local_host(endpoint).strip("[]")
        if not is_loopback(source) or is_loopback(destination):
            return source
    return ""


def is_foreign(address: str) -> bool:
    """Returns whether this is an IP address that the host does not have."""
    return ip_address(address) is not None and not is_own_address(address) and not is_secondary(address)


def is_secondary(address: str) -> bool:
    """Returns whether the host has this IPv4 address in addition to a primary one in the same network. The route to
    such an address has the primary one as its source, so is_own_address() does not recognize it."""
    return ":" not in address and can_send(address, address) and not is_own_address(address)


def require_own(address: str) -> None:
    if is_foreign(address):
        raise CertsError(
            f"{address} is not an address of this host, so its member could not listen there: pass another --address"
        )


def require_free(address: str, ports: Ports) -> None:
    """Raises CertsError if a first member could not listen on its ports, before they are saved in its settings."""
    host = address if ip_address(address) else LOOPBACK
    for port in (ports.client, ports.peer):
        try:
            socket.create_server(
                (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET
            ).close()
        except OSError as error:
            raise CertsError(
                f"the member cannot listen on port {port}: {os.strerror(error.errno or 0)}; choose other ports with "
                "--client-port and --peer-port, or connect to an existing cluster with --endpoints"
            ) from None


def move(files: HostFiles, given: str) -> list[str]:
    """Moves a stopped host to the `given` address, if there is one, and returns warnings. The agent tells the cluster
    later. It also moves a host without a member that has lost its address, once that host has reached a member."""
    state = files.state()
    if given and given != state.address:
        member = _move_member(files, state, given) if state.member else {}
        files.write_state(replace(state, address=given, member=member))
    elif not given and state.member and is_foreign(state.address):
        return [
            f"this host did not have the address {state.address} at its start; if the address does not return, restart "
            "with --address to move the member"
        ]
    return []


def _move_member(files: HostFiles, state: HostState, address: str) -> dict[str, str]:
    """Returns the member's new settings. Its certificate is signed offline, because the cluster may have no quorum
    until the member is back. The member itself then updates its peer URL."""
    require_own(address)
    if asyncio.run(_is_member_running(files, state)):
        # Two processes with one member ID could each vote, and so make the cluster lose acknowledged writes.
        raise CertsError(
            f"{files.path} is a copy of the host {state.name}, which is still running at {state.address}: empty the "
            "directory, and join with a token"
        )
    ports = enrollment.ports_of(state.member)
    applicant = enrollment.prepare(files, name=state.name, address=address, is_member=True, ports=ports)
    fleet = registrar.read_copy(files.path / layout.RECORDS_COPY)
    reply = founding.issue_offline(fleet, files.secret(), replace(applicant, keys=files.keys()))
    files.write(f"{layout.IDENTITY}/member/{MEMBER_CERT}", reply.certificates["member"])
    others = [url for url in files.endpoints() if url != state.client_url]
    files.write_endpoints([*others, reply.member_settings["ETCD_ADVERTISE_CLIENT_URLS"]])
    return dict(reply.member_settings) | {"ETCD_INITIAL_CLUSTER_STATE": "existing"}


async def _is_member_running(files: HostFiles, state: HostState) -> bool:
    """Returns whether this host's member responds at its recorded address."""
    with contextlib.suppress(ClientError):
        async with Client(
            state.client_url, certs_dir=files.identity("host"), wait_for_endpoints=False, timeout_s=3
        ) as client:
            return (await client.status(state.client_url)).member_id == state.member_id
    return False
