"""Creates and reads certs/, which is all or part of a directory from `kvctl certs init`, with proxy.secret.

Operations raise CertsError and OSError.
"""

import socket
from datetime import timedelta
from urllib.parse import urlsplit

from kvstore.certs import files, settings
from kvstore.certs.cluster import create_clients, create_cluster
from kvstore.certs.directory import Directory, Holder
from kvstore.certs.names import CertsError, Member
from kvstore.services.certificates.secret import create_secret
from kvstore.services.readiness import own_address
from kvstore.shared.certs_layout import CA_KEY
from kvstore.shared.path_checks import exists
from kvstore.up import layout
from kvstore.up.directory import HostDirectory
from kvstore.up.kinds import ANNOUNCER_USER, PROXY_USER
from kvstore.up.managed.address import is_secondary, require_free

FIRST_MEMBER = Member("local", ("127.0.0.1",))
USERS = (ANNOUNCER_USER, PROXY_USER)
"""The users that all hosts share. Each has the role preset of the same name."""
VALIDITY = timedelta(days=3650)
"""Certificates last as long as their CA, because `kvctl up` is meant to run without an operator who would renew them.
"""


class Certificates(Directory):
    """The certificate directory of an unmanaged host. It need not exist yet."""

    def __init__(self, host: HostDirectory) -> None:
        super().__init__(host.path / layout.CERTS)
        self._host = host
        self.secret = self.path / layout.PROXY_SECRET

    def create_cluster(self, ports: settings.Ports) -> None:
        """Prepares a new cluster on loopback if there are no certificates. If this host has the CA key, it completes an
        unfinished preparation. Every step can be repeated after an interruption."""
        host = self._host
        if not exists(self.path) and host.files.has_member_data:
            raise CertsError(f"{host.member_data} exists, but {self.path} does not: restore it from a copy")
        if self._has_lost_data():
            raise CertsError(
                f"{self.path} belongs to a cluster, but the data in {host.member_data} is missing: restore it with "
                f"`kvctl host recover --from BACKUP`, or replace this member. To create a new, empty cluster, delete "
                f"{self.path}"
            )
        if not exists(self.path):
            host.files.remove(layout.ENDPOINTS)
            require_free(FIRST_MEMBER.hosts[0], ports)
        if not exists(self.path) or (exists(self.path / CA_KEY) and not host.files.has_member_data):
            files.write(host.setup_marker, b"")
        if not exists(host.setup_marker):
            return
        if not settings.members(self) or not exists(self.holder("client", "root").path):
            create_cluster(self, [FIRST_MEMBER], ports, VALIDITY, VALIDITY)
        missing_users = [user for user in USERS if not exists(self.holder("client", user).path)]
        create_clients(self, missing_users, VALIDITY)
        create_secret(str(self.secret))

    def _has_lost_data(self) -> bool:
        """Returns whether the member would found its cluster a second time. A directory from `kvctl certs init` that
        has never been used has no proxy secret, or names the several members that found the cluster together."""
        if self._host.files.has_member_data or exists(self._host.setup_marker) or not exists(self.secret):
            return False
        member = self.own_member()
        values = settings.read(member) if member else {}
        is_alone = "," not in values.get("ETCD_INITIAL_CLUSTER", "")
        is_first = is_alone or values.get("ETCD_NAME") == FIRST_MEMBER.name
        return is_first and "ETCD_INITIAL_CLUSTER_TOKEN" in values

    def own_member(self) -> Holder | None:
        """Returns the directory of the member that runs on this host, or None if the host has no member."""
        has_data, members = self._host.files.has_member_data, settings.members(self)
        if not members and has_data:
            raise CertsError(
                f"{self._host.member_data} exists, but {self.path}/members has no member's settings"
            )
        if len(members) <= 1:
            return next(iter(members), None)
        urls = {
            holder: values.get("ETCD_INITIAL_ADVERTISE_PEER_URLS", "") for holder, values in members.items()
        }
        here = [holder for holder, url in urls.items() if any(map(own_address.is_own_address, _resolve(url)))]
        if not here:  # The host's network may be down, but its data says as which member it ran last.
            last_urls = self._host.files.read(layout.LAST_PEER_URLS).split()
            here = [holder for holder, url in urls.items() if url in last_urls]
        if not here:  # Secondary addresses come last, because the host may have taken over another member's.
            here = [holder for holder, url in urls.items() if any(map(is_secondary, _resolve(url)))]
        if not here and not has_data:  # This host has the CA, but its member has been removed.
            return None
        if len(here) != 1:
            names = ", ".join(holder.path.name for holder in here or members)
            raise CertsError(
                f"{'more than one' if here else 'none'} of the members in {self.path}/members ({names}) has an "
                f"address of this host: a host that joins a cluster must start from an empty {self._host.path}, "
                "and needs only its own member directory; or join with `kvctl up --join-file FILE`"
            )
        return here[0]

    def require_users(self) -> None:
        """Raises CertsError unless the parts have their certificates."""
        for user in USERS:
            path = self.holder("client", user).certificate_path
            if not exists(path):
                raise CertsError(
                    f"{path} does not exist: copy clients/{user} from the directory of the CA, "
                    f"where `kvctl certs create-client {user}` creates it"
                )

    def endpoints(self) -> list[str]:
        """Returns the members' client URLs, as they were when the announcer's directory was written."""
        holder = self.holder("client", ANNOUNCER_USER)
        endpoints = settings.read(holder).get("KVCTL_ENDPOINTS")
        if not endpoints:
            raise CertsError(f"{holder.path} names no endpoints: pass --endpoints")
        return endpoints.split(",")


def _resolve(url: str) -> list[str]:
    """Returns the IP addresses of the host in a URL, or none if the lookup fails."""
    try:
        results = socket.getaddrinfo(urlsplit(url).hostname, None, type=socket.SOCK_DGRAM)
    except OSError:
        return []
    return [str(address[0]) for *_, address in results]
