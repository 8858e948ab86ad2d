"""Prepares the start of a host that runs with the files in certs/. Operations raise CertsError and OSError."""

from dataclasses import replace
from urllib.parse import urlsplit

from kvstore.certs import settings
from kvstore.certs.names import CertsError
from kvstore.shared.path_checks import exists
from kvstore.up import layout
from kvstore.up.directory import HostDirectory
from kvstore.up.kinds import External
from kvstore.up.managed.enrollment import ports_of
from kvstore.up.managed.join import Join
from kvstore.up.plan import Launch
from kvstore.up.unmanaged.certificates import Certificates


def resume(directory: HostDirectory, launch: Launch) -> None:
    """Records the host's member in `launch`, and saves the endpoints."""
    certs, files = Certificates(directory), directory.files
    if member := certs.own_member():
        launch.given.member = settings.read(member) | {"ETCD_CERTS_DIR": str(member.path)}
        launch.is_new = not files.has_member_data
    certs.require_users()
    # Either list can be the newer one. The agent removes the endpoints that no longer exist.
    files.write_endpoints([*certs.endpoints(), *files.endpoints()])


def connect(directory: HostDirectory, host: External) -> None:
    """Checks a host that uses the operator's endpoints, and saves its context if it has certificates."""
    if directory.files.has_member_data:
        raise CertsError(
            f"{directory.path} has a member, which would not run with --endpoints or --context: remove the flag or "
            "unset its variable, or choose another --dir"
        )
    if host.uses_own_certs:
        Certificates(directory).require_users()
        directory.files.write_context(host.given.connection["endpoints"])


def trusted(directory: HostDirectory) -> str:
    """Returns the CA certificates of the host's cluster, in PEM."""
    return directory.files.read(f"{layout.CERTS}/clients/announcer/ca.crt")


def with_old_member(directory: HostDirectory, wanted: Join) -> Join:
    """Returns the request with which a joining host keeps its member, which the cluster knows by its peer URL."""
    certs = Certificates(directory)
    member = certs.own_member() if directory.files.has_member_data else None
    if member is None:
        return wanted
    values = settings.read(member)
    address = urlsplit(values["ETCD_INITIAL_ADVERTISE_PEER_URLS"]).hostname or ""
    if wanted.address not in ("", address):
        raise CertsError(
            f"this host's member is at {address}: join without --address, and change the address afterward"
        )
    held = [holder.label for holder in (member, certs.holder("client", "root")) if exists(holder.path)]
    client_port, peer_port = ports_of(values)
    return replace(wanted, address=address, client_port=client_port, peer_port=peer_port, held=held)
