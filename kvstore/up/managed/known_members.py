"""Lists the addresses at which a host can look for its cluster."""

import contextlib

from google.protobuf.message import DecodeError

from kvstore.pb.etcdserverpb_pb2 import MemberListResponse
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed.state import HostState
lazy from kvstore.hosts.registrar import read_copy


def client_urls(files: HostFiles, state: HostState) -> set[str]:
    """Returns the client URL of every member that the host has heard of. Raises OSError.

    The endpoints do not suffice, because they list only the voters of the agent's last round. A member that has joined
    since then has the cluster's data, so the cluster can be recovered on its host."""
    urls = {*files.endpoints(), *state.seeds}
    if not state.member:
        return urls

    # A host's record has the client port even if its member has not started yet.
    for host in read_copy(files.path / layout.RECORDS_COPY).hosts.values():
        if host.peer_url and host.id != state.id:
            urls.add(host.client_url)
    # The member writes this list from its log, so the list does not depend on the agent or on a quorum.
    with contextlib.suppress(FileNotFoundError, DecodeError):
        for member in MemberListResponse.FromString((files.path / layout.LAST_MEMBERS).read_bytes()).members:
            if member.ID != state.member_id:
                urls.update(url for url in member.clientURLs if url.startswith("https://"))
    return urls | {state.client_url}
