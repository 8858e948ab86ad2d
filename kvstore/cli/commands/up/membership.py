"""Decides how a starting host belongs to a cluster: it founds one, joins one, or continues from its files.

Invariants: a host that was given a token or has belonged to a cluster never founds one, and an enrolled host starts
without the store. Operations raise CertsError, HostsError and OSError.
"""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from kvstore.certs import settings
from kvstore.certs.names import CertsError
from kvstore.hosts.records import MEMBER, HostsError, Refused
from kvstore.hosts.token import BYTES_MAX, Token
from kvstore.up import layout, unit_identities
from kvstore.up.directory import USERS, HostDirectory
from kvstore.up.managed import address, enrollment, join
from kvstore.up.managed.state import HostState
from kvstore.up.output import Log
from kvstore.up.plan import Launch

TOKEN_VARIABLE = "KVCTL_JOIN"
SINGLE_ATTEMPT_S = 8.0
"""The most seconds by which a new token delays the start of a host that has something to serve."""


@dataclass(frozen=True)
class Request:
    """The flags that concern membership. A port is 0 unless it was given."""

    token: Token | None
    name: str
    address: str
    client_port: int
    peer_port: int


def take_token(path: str, is_enrolled: bool) -> Token | None:
    """Returns the token of --join-file or KVCTL_JOIN, and removes the variable, which the parts must not inherit. An
    enrolled host needs no token, so it ignores one that has expired or been deleted. Raises Refused and OSError."""
    text = os.environ.pop(TOKEN_VARIABLE, None)
    if text is None and not path:
        return None
    try:
        if path:
            with open(path, encoding="utf-8-sig", errors="replace") as file:
                text = file.read(BYTES_MAX)
        token = Token.parse(text or "")  # An empty variable in a template must not found a cluster.
    except (HostsError, OSError) as error:
        if is_enrolled:
            Log().say(f"this host has already joined, and ignores its token: {error}")
            return None
        if isinstance(error, OSError):
            raise
        raise Refused(f"{path or TOKEN_VARIABLE}: {error}") from None
    if is_enrolled and token.expires_s <= time.time():
        return None
    join.require_unexpired(token)
    return token


def settle(directory: HostDirectory, request: Request, launch: Launch) -> None:
    """Prepares the directory, and records in `launch` how the parts connect."""
    files = directory.files
    files.remove(layout.PENDING_JOIN)
    if request.token:
        _check_token(directory, request.token)
    if (state := files.state()) and state.is_enrolled:
        launch.warnings += address.follow(files, state, request.address)
    if request.token:
        _join(directory, request, request.token)
    if (state := files.state()) and state.is_enrolled:
        files.write_endpoints(files.endpoints() or state.seeds or [state.client_url])
        launch.connections = {user: {"endpoints": ",".join(files.endpoints())} for user in (*USERS, "root")}
        if request.name and not state.name.startswith(request.name):
            launch.warnings.append(f"--name is ignored, because this host has joined as {state.name}")
        unit_identities.publish(directory.path)
    elif (state or (directory.path / layout.IDENTITY).exists()) and not directory.certs.path.exists():
        raise Refused(
            f"{directory.path} belongs to a cluster that this host has not finished joining or recovering: pass a "
            f"token with --join-file or {TOKEN_VARIABLE}, repeat `kvctl host recover`, "
            "or empty the directory to create a new cluster"
        )
    else:
        _settle_unmanaged(directory, request, launch)
    if directory.setup_marker.exists() and (launch.member or (state and state.member)):
        launch.setup = [request.name, state.address if state else request.address]
    launch.follows_members = True


def _settle_unmanaged(directory: HostDirectory, request: Request, launch: Launch) -> None:
    files = directory.files
    if files.state() is None:
        if not directory.certs.path.exists():
            address.require_own(request.address)
        ports = settings.Ports(request.client_port or 2379, request.peer_port or 2380)
        directory.create_cluster(ports, request.address)
        if (request.address or request.name) and not (directory.setup_marker.exists() and request.address):
            launch.warnings.append(
                "--address and --name are ignored until `kvctl host adopt` or a join has succeeded"
            )
    if member := directory.own_member():
        launch.member = settings.read(member) | {"ETCD_CERTS_DIR": str(member.path)}
        launch.is_new = not directory.has_member_data
    users = (*USERS, "root") if member and directory.setup_marker.exists() else USERS
    launch.connections = {user: directory.connection(user) for user in users}
    # Either list can be the newer one. The agent removes the endpoints that no longer exist.
    files.write_endpoints([*launch.connections["announcer"]["endpoints"].split(","), *files.endpoints()])


def _check_token(directory: HostDirectory, token: Token) -> None:
    """Raises Refused if the token does not fit what the directory already contains."""
    state = directory.files.state()
    if state and state.is_enrolled:
        is_foreign = state.cluster != token.cluster_uid
    elif directory.certs.path.exists():
        own = directory.files.read("certs/clients/announcer/ca.crt")
        is_foreign = not _certificates(own) & _certificates(token.trusted)
        if not is_foreign and directory.has_member_data and token.role != MEMBER:
            raise Refused("this host has a member, so it needs a token from `kvctl host token --member`")
    else:
        is_foreign = False
        if directory.has_member_data and not directory.files.read(layout.ID_KEY):
            raise Refused(
                f"{directory.member_data} belongs to an unknown cluster: move it away before joining"
            )
    if is_foreign:
        raise Refused(
            f"the join token is for another cluster than the one in {directory.path}: remove the token, or join with "
            "an empty directory"
        )


def _certificates(pem: str) -> set[str]:
    return set("".join(pem.split()).split("-----")[2::4])


def _join(directory: HostDirectory, request: Request, token: Token) -> None:
    files, log = directory.files, Log()
    state = files.state() or HostState(token.cluster_uid)
    if state.token == token.id:
        return  # Otherwise a restart would undo the removal of the host or its member.
    files.write_state(replace(state, cluster=token.cluster_uid, seeds=list(token.seeds)))
    wanted = join.Join(token.text(), request.name, request.address, request.client_port, request.peer_port)
    if not state.is_enrolled and not directory.certs.path.exists():
        state = asyncio.run(join.until_joined(files, wanted, log.say))
    else:
        if not state.is_enrolled:
            wanted = _with_old_member(directory, wanted)
        elif not state.member:
            files.set_member_data_aside()
        try:
            state = asyncio.run(join.attempt(files, wanted, SINGLE_ATTEMPT_S))
        except HostsError as error:
            log.say(f"cannot join yet: {error}; starting with the present files, and trying again")
            wanted.leave_to_agent(files)
            return
    log.say(
        f"joined the cluster as {state.name} at {state.address}, {'with' if state.member else 'without'} a member"
    )


def _with_old_member(directory: HostDirectory, wanted: join.Join) -> join.Join:
    """Returns the request with which an unmanaged host keeps its member, which the cluster knows by its peer URL."""
    if not directory.has_member_data or (member := directory.own_member()) is None:
        return wanted
    values = settings.read(member)
    host = urlsplit(values["ETCD_INITIAL_ADVERTISE_PEER_URLS"]).hostname or ""
    if wanted.address not in ("", host):
        raise CertsError(
            f"this host's member is at {host}: join without --address, and change the address afterward"
        )
    held = [member.label, *["clients/root"] * directory.certs.holder("client", "root").path.exists()]
    return join.Join(wanted.token, wanted.name, host, *enrollment.ports_of(values), held)
