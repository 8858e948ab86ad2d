"""Prepares the directories of a new cluster, and of members that join one. Operations raise CertsError and OSError."""

import secrets
from collections.abc import Mapping, Sequence
from datetime import timedelta

from kvstore.certs import settings
from kvstore.certs.authority import Identity
from kvstore.certs.directory import Directory, Holder
from kvstore.certs.names import CertsError, Member, check_distinct
from kvstore.certs.settings import Ports
from kvstore.shared.path_checks import exists

MEMBERS_MAX = 7
"""The largest --initial-cluster that a member accepts."""


def create_cluster(
    directory: Directory,
    members: Sequence[Member],
    ports: Ports,
    valid_for: timedelta,
    ca_valid_for: timedelta,
) -> list[Holder]:
    """Writes a CA, a directory for each member and one for the user root, and returns the new directories. An
    existing CA or root certificate is kept. If an earlier call with the same members was interrupted, this
    call completes its work."""
    check_distinct("host", [member.hosts[0] for member in members])
    if len(members) > MEMBERS_MAX:
        raise CertsError(f"{len(members)} hosts are given, but a new cluster has at most {MEMBERS_MAX}")
    if ports.client == ports.peer:
        raise CertsError(f"--client-port and --peer-port are both {ports.peer}: they must differ")
    peers = {member.name: ports.peer_url(member) for member in members}
    existing_settings = {
        holder: settings.read(holder) for holder in directory.holders() if holder.kind == "member"
    }
    token = next(
        (old_settings.get("ETCD_INITIAL_CLUSTER_TOKEN") for old_settings in existing_settings.values()), ""
    ) or secrets.token_hex(8)
    holders = {directory.holder("member", member.name): member for member in members}
    new_settings = {
        holder: settings.member_settings(member, ports, peers, token) for holder, member in holders.items()
    }
    identities = {
        holder: Identity.of_member(member)
        for holder, member in holders.items()
        if holder not in existing_settings
    }
    if not exists((root := directory.holder("client", "root")).path):
        identities[root] = Identity.of_user("root")
    if not identities or any(
        new_settings.get(holder) != old_settings for holder, old_settings in existing_settings.items()
    ):
        raise CertsError(
            f"{directory.path} already has members: add one with `kvctl host add`, "
            "or choose another --dir for a new cluster"
        )
    if not directory.has_ca:
        directory.create_ca(ca_valid_for)
    directory.create(
        identities,
        valid_for,
        {holder: settings.member_file(values) for holder, values in new_settings.items()},
    )
    settings.update_membership(directory, ports, peers)
    return list(identities)


def create_members(
    directory: Directory,
    members: Sequence[Member],
    valid_for: timedelta,
    membership: tuple[Ports, Mapping[str, str]] | None,
) -> list[Holder]:
    """Writes a directory for each member, and returns the directories. If the cluster's ports and peer URLs
    are given, the directories include the settings to join it."""
    holders = {directory.holder("member", member.name): member for member in members}
    extra_files = {}
    if membership is not None:
        ports, peers = membership
        for holder, member in holders.items():
            member_settings = settings.member_settings(
                member, ports, {**peers, member.name: ports.peer_url(member)}
            )
            extra_files[holder] = settings.member_file(member_settings)
    directory.create(
        {holder: Identity.of_member(member) for holder, member in holders.items()}, valid_for, extra_files
    )
    return list(holders)


def create_clients(directory: Directory, users: Sequence[str], valid_for: timedelta) -> list[Holder]:
    """Writes a directory for each user, with the cluster's endpoints if those are known. Returns the
    directories."""
    identities = {directory.holder("client", user): Identity.of_user(user) for user in users}
    membership = settings.membership(directory)
    directory.create(identities, valid_for)
    for holder in directory.holders():
        if holder.kind == "client" and membership is not None:
            try:
                settings.update_client(holder, *membership)
            except PermissionError:  # An earlier directory may have been given to its user.
                if holder in identities:
                    raise
    return list(identities)
