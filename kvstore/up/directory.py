"""The directory of `kvctl up`, whose contents decide which child processes run and how they connect.

    certs/           all or part of a directory from `kvctl certs init`, and proxy.secret
    member.etcd/     the member's data
    proxy/           the proxy's saved state
    kvctl.yaml       a context for kvctl on this host
    endpoints        the members' client URLs, which the agent keeps up to date
    up.lock          locked while `kvctl up` runs; contains a summary of its state
    status.sock      the socket at which `kvctl up` reports the state of its parts
    setup-pending    exists until the users of a new cluster have been added
    cluster-forced   exists while KVSTORE_FORCE_NEW_CLUSTER is still set, but has been carried out

A managed host has the files of layout.py instead of certs/. Operations raise CertsError and OSError.
"""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

from kvstore.certs import files, settings
from kvstore.certs.cluster import create_clients, create_cluster
from kvstore.certs.directory import Directory, Holder
from kvstore.certs.names import CertsError, Member, ip_address
from kvstore.shared.certs_layout import CA_KEY
from kvstore.shared.context_file import UP_FILE
from kvstore.up import layout
from kvstore.up.managed.files import HostFiles

DEFAULT_PATH = os.path.dirname(UP_FILE)
FIRST_MEMBER = Member("local", ("127.0.0.1",))
USERS = ("announcer", "proxy")
"""The users as which the announcer and the proxy connect. Each has the role preset of the same name."""
VALIDITY = timedelta(days=3650)
"""Certificates last as long as their CA, because `kvctl up` is meant to run without an operator who would renew them.
"""


class HostDirectory:
    """The directory at `path`, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.certs = Directory(path / "certs")
        self.secret = self.certs.path / "proxy.secret"
        self.files = HostFiles(path)
        self.member_data = path / layout.MEMBER_DATA
        self.proxy_state = path / layout.PROXY_STATE
        self.context_file = path / layout.CONTEXT
        self.lock_file = path / "up.lock"
        self.setup_marker = path / layout.SETUP_MARKER
        self.forced_marker = path / layout.FORCED_MARKER

    @property
    def has_member_data(self) -> bool:
        return self.files.has_member_data

    def lock(self) -> int:
        """Creates the directory, and returns a file descriptor that locks it."""
        import fcntl  # `kvctl host` imports this module on Windows too.

        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self.lock_file, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise CertsError(
                f"another `kvctl up` is using {self.path}: stop it, or choose another --dir"
            ) from None
        return descriptor

    def create_cluster(self, ports: settings.Ports, address: str = "") -> None:
        """Prepares a new cluster if there are no certificates. If this host has the CA key, it completes an unfinished
        preparation.
        Every step can be repeated after an interruption."""
        from kvstore.services.certificates.secret import create_secret

        if not self.certs.path.exists() and self.has_member_data:
            raise CertsError(
                f"{self.member_data} exists, but {self.certs.path} does not: restore it from a copy"
            )
        first = Member(FIRST_MEMBER.name, (address,)) if address else FIRST_MEMBER
        if self._has_lost_data():
            raise CertsError(
                f"{self.certs.path} belongs to a cluster, but the data in {self.member_data} is missing: restore it "
                f"from a backup, or replace this member. To create a new, empty cluster, delete {self.certs.path}"
            )
        if not self.certs.path.exists():
            self.files.remove(layout.ENDPOINTS)
            for port in (ports.client, ports.peer):
                _require_free(address if ip_address(address) else FIRST_MEMBER.hosts[0], port)
        if not self.certs.path.exists() or ((self.certs.path / CA_KEY).exists() and not self.has_member_data):
            files.write(self.setup_marker, b"")
        if not self.setup_marker.exists():
            return
        if not settings.members(self.certs) or not self.certs.holder("client", "root").path.exists():
            create_cluster(self.certs, [first], ports, VALIDITY, VALIDITY)
        missing_users = [user for user in USERS if not self.certs.holder("client", user).path.exists()]
        create_clients(self.certs, missing_users, VALIDITY)
        create_secret(str(self.secret))

    def _has_lost_data(self) -> bool:
        """Returns whether the member would found its cluster a second time. A directory from `kvctl certs init` that
        has never been used has no proxy secret, or names the several members that found the cluster together."""
        if self.has_member_data or self.setup_marker.exists() or not self.secret.exists():
            return False
        values = settings.read(member) if (member := self.own_member()) else {}
        is_first = values.get("ETCD_NAME") == FIRST_MEMBER.name or "," not in values.get(
            "ETCD_INITIAL_CLUSTER", ""
        )
        return is_first and "ETCD_INITIAL_CLUSTER_TOKEN" in values

    def own_member(self) -> Holder | None:
        """Returns the directory of the member that runs on this host, or None if the host has no member."""
        from kvstore.services.readiness.own_address import is_own_address

        members = settings.members(self.certs)
        if not members and self.has_member_data:
            raise CertsError(
                f"{self.member_data} exists, but {self.certs.path}/members has no member's settings"
            )
        if len(members) <= 1:
            return next(iter(members), None)
        here = [holder for holder, values in members.items() if any(map(is_own_address, _addresses(values)))]
        # This host has the CA, but its member has been removed.
        if not here and not self.has_member_data:
            return None
        if len(here) != 1:
            names = ", ".join(holder.path.name for holder in here or members)
            raise CertsError(
                f"{'more than one' if here else 'none'} of the members in {self.certs.path}/members ({names}) has an "
                f"address of this host: a host that joins a cluster must start from an empty {self.path}, "
                "and needs only its own member directory; or join with `kvctl up --join-file FILE`"
            )
        return here[0]

    def connection(self, user: str, endpoints: str = "") -> dict[str, str]:
        """Returns the context of a user. `endpoints` replaces the endpoints in the user's directory."""
        holder = self.certs.holder("client", user)
        if not holder.certificate_path.exists():
            raise CertsError(
                f"{holder.certificate_path} does not exist: copy clients/{user} from the directory of the CA, "
                f"where `kvctl certs create-client {user}` creates it"
            )
        if not (endpoints := endpoints or settings.read(holder).get("KVCTL_ENDPOINTS", "")):
            raise CertsError(f"{holder.path} names no endpoints: pass --endpoints")
        return {"endpoints": endpoints, "certs-dir": str(holder.path)}


def _require_free(host: str, port: int) -> None:
    """Raises CertsError if the first member could not listen on a port, before that port is saved in its settings."""
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        raise CertsError(
            f"the member cannot listen on port {port}: {os.strerror(error.errno or 0)}; choose other ports with "
            "--client-port and --peer-port, or connect to an existing cluster with --endpoints"
        ) from None


def _addresses(member: dict[str, str]) -> list[str]:
    """Returns the IP addresses of the host in a member's peer URL."""
    host = urlsplit(member.get("ETCD_INITIAL_ADVERTISE_PEER_URLS", "")).hostname
    try:
        return [str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)]
    except OSError:
        return []
