"""Decides how a starting host belongs to a cluster: it founds one, joins one, or continues from its files.

Invariants: a host that was given a token or has belonged to a cluster never founds one, and an enrolled host starts
without the store. Operations raise CertsError, HostsError and OSError.
"""

import asyncio
import contextlib
import os
import re
import time
from dataclasses import dataclass, replace

from kvstore.certs.settings import Ports
from kvstore.hosts.records import MEMBER, HostsError, Refused
from kvstore.hosts.token import BYTES_MAX, Token
from kvstore.shared.certs_layout import CA_KEY
from kvstore.shared.path_checks import exists
from kvstore.up import layout, unit_identities
from kvstore.up.directory import HostDirectory
from kvstore.up.flags import with_keys
from kvstore.up.kinds import External, Host, Joining, Managed, Unenrolled, Unmanaged, identify
from kvstore.up.managed import address, generation, join, known_members
from kvstore.up.output import Log
from kvstore.up.plan import Launch
from kvstore.up.unmanaged import start as unmanaged
from kvstore.up.unmanaged.certificates import Certificates
lazy from kvstore.up.managed.founding import found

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

    @property
    def ports(self) -> Ports:
        return Ports(self.client_port or 2379, self.peer_port or 2380)


def take_token(path: str, host: Host) -> Token | None:
    """Returns the token of --join-file or KVCTL_JOIN, and removes the variable, which the parts must not inherit. A
    managed host needs no token, so it starts even if its token has been deleted. Raises Refused and OSError."""
    text = os.environ.pop(TOKEN_VARIABLE, None)
    if text is None and not path:
        return None
    if text and path:
        Log().say(f"ignoring {TOKEN_VARIABLE}, because --join-file takes precedence")
    try:
        if path:
            with open(path, encoding="utf-8-sig", errors="replace") as file:
                text = file.read(BYTES_MAX)
        token = Token.parse(text or "")  # An empty variable in a template must not found a cluster.
    except (HostsError, OSError) as error:
        if isinstance(host, Managed):
            Log().say(f"this host has already joined, and ignores its token: {error}")
            return None
        if isinstance(error, OSError):
            raise
        raise Refused(f"{path or TOKEN_VARIABLE}: {error}") from None
    if not isinstance(host, Managed):
        join.require_unexpired(token)
    return token


def settle(directory: HostDirectory, request: Request, launch: Launch) -> Host:
    """Prepares the directory, records in `launch` what the parts need, and returns the host as it will run."""
    files, host = directory.files, identify(directory.path, launch.given)
    if isinstance(host, External):
        unmanaged.connect(directory, host)
        launch.given.endpoints = launch.given.connection["endpoints"]
        return host
    files.remove(layout.PENDING_JOIN)
    if request.token:
        _check_token(directory, host, request.token)
    if isinstance(host, Managed):
        _update(directory, request, launch)
    if request.token:
        _join(directory, host, request, request.token)
    elif isinstance(host, Unmanaged):
        _create_cluster(directory, host, request, launch)

    host = identify(directory.path, launch.given)
    if isinstance(host, Managed):
        _resume(directory, request, launch)
    elif isinstance(host, Unenrolled) and host.has_certs:
        unmanaged.resume(directory, launch)
        unit_identities.publish(directory.path)
    else:
        raise Refused(
            f"{directory.path} belongs to a cluster that this host has not finished joining or recovering: pass a "
            f"token with --join-file or {TOKEN_VARIABLE}, repeat `kvctl host recover`, "
            "or empty the directory to create a new cluster"
        )
    if exists(directory.setup_marker) and host.member_settings():
        launch.setup = [request.name, files.state().address or request.address]
    launch.given.endpoints = ",".join(files.endpoints())
    return host


def _create_cluster(directory: HostDirectory, host: Unmanaged, request: Request, launch: Launch) -> None:
    """Creates a cluster, or continues an interrupted creation, unless the host has one. With an address, the cluster is
    a managed one."""
    files = directory.files
    is_half_founded = not host.has_certs and files.has_member_data and exists(directory.setup_marker)
    if request.address and not host.has_certs and (is_half_founded or not files.has_member_data):
        flags = with_keys({"settings": launch.given.settings, "archive": launch.given.archive})
        asyncio.run(found(files, request.name, request.address, request.ports, flags))
        launch.is_new = True
    elif is_half_founded:
        raise Refused(
            f"the creation of the cluster in {directory.path} was interrupted: pass --address again"
        )
    else:
        Certificates(directory).create_cluster(request.ports)
        is_to_be_adopted = request.address and exists(directory.setup_marker)
        if (request.address or request.name) and not is_to_be_adopted:
            launch.warnings.append(
                "--address and --name are ignored until `kvctl host adopt` or a join has succeeded"
            )


def _update(directory: HostDirectory, request: Request, launch: Launch) -> None:
    """Applies what has happened while a managed host was stopped: a recovery of its cluster, or a new address."""
    files, state = directory.files, directory.files.state()
    news = generation.follow(files, request.token.generation, request.token.seeds) if request.token else ""
    if not news and state.member and known_members.client_urls(files, state) != {state.client_url}:
        # Members that a recovery has left behind could form their old quorum before their agents have noticed it.
        with contextlib.suppress(ValueError):  # The parts report unusable certificate files.
            news = generation.follow_latest(files, asyncio.run(generation.ask_members(files, state)))
    if news:
        Log().say(news)
    elif state.member and not files.has_member_data:
        launch.warnings.append(
            f"{directory.member_data} was missing at the start. If the member has run before, run `kvctl member remove "
            f"{state.member_id:x}` and restart with a new member token, or restore the cluster's only member with "
            "`kvctl host recover --from BACKUP`"
        )
    launch.warnings += address.move(files, request.address)


def _resume(directory: HostDirectory, request: Request, launch: Launch) -> None:
    files, state = directory.files, directory.files.state()
    files.write_endpoints(files.endpoints() or state.seeds or [state.client_url])
    if request.name and not state.name.startswith(request.name):
        launch.warnings.append(f"--name is ignored, because this host has joined as {state.name}")
    # While the CA key is in a file, the setup must still finish an adoption.
    if not exists(directory.path / layout.CERTS / CA_KEY):
        files.remove(layout.SETUP_MARKER)
    unit_identities.publish(directory.path)


def _check_token(directory: HostDirectory, host: Host, token: Token) -> None:
    """Raises Refused if the token does not fit what the directory already contains."""
    files, is_foreign = directory.files, False
    if isinstance(host, Managed):
        is_foreign = files.state().cluster != token.cluster_uid
    elif isinstance(host, Unenrolled) and host.has_certs:
        is_foreign = _certificates(unmanaged.trusted(directory)).isdisjoint(_certificates(token.trusted))
        if not is_foreign and files.has_member_data and token.role != MEMBER:
            raise Refused("this host has a member, so it needs a token from `kvctl host token --member`")
    elif files.has_member_data and not isinstance(host, Joining):
        raise Refused(f"{directory.member_data} belongs to an unknown cluster: move it away before joining")
    if is_foreign:
        raise Refused(
            f"the join token is for another cluster than the one in {directory.path}: remove the token, or join with "
            "an empty directory"
        )


def _certificates(pem: str) -> set[str]:
    """Returns the base64 text of each certificate."""
    return set(re.findall("-BEGINCERTIFICATE-+([^-]+)", "".join(pem.split())))


def _join(directory: HostDirectory, host: Host, request: Request, token: Token) -> None:
    files, log, state = directory.files, Log(), directory.files.state()
    # Using a token twice would let a restart undo the removal of the host or its member.
    if isinstance(host, Managed) and (state.token == token.id or token.expires_s <= time.time()):
        return
    files.write_state(replace(state, cluster=token.cluster_uid, seeds=list(token.seeds)))
    wanted = join.Join(token.text(), request.name, request.address, request.client_port, request.peer_port)
    if isinstance(host, Unenrolled) and not host.has_certs:
        state = asyncio.run(join.until_joined(files, wanted, log.say))
    else:
        if isinstance(host, Unenrolled):
            wanted = unmanaged.with_old_member(directory, wanted)
        elif not state.member and (aside := files.set_member_data_aside()):
            log.say(f"moved the former member's data to {aside}")
        try:
            state = asyncio.run(join.attempt(files, wanted, SINGLE_ATTEMPT_S))
        except HostsError as error:
            log.say(f"cannot join yet: {error}; starting with the present files, and trying again")
            wanted.leave_to_agent(files)
            return
    log.say(
        f"joined the cluster as {state.name} at {state.address}, {'with' if state.member else 'without'} a member"
    )
