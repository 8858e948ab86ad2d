"""The interface from the peer transport to the rest of the member."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvstore.member.peers.connection import (
    Channel,
    Connection,
)
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import PeerHello, PeerWelcome
from raft.messages import Message

Reply = Callable[[bytes | None], None]


@dataclass(frozen=True, kw_only=True)
class PeerCallbacks:
    """The callbacks through which the transport talks to the member. Integers are member IDs unless noted otherwise."""

    on_messages: Callable[[list[Message]], None]
    on_receiving: Callable[[int], None]  # a part of a large message has arrived from this member
    on_notify: Callable[[int, int, bytes], None]  # (from_id, kind, payload)
    on_request: Callable[[int, int, bytes, Reply], None]
    """Called with (from_id, kind, payload, reply). Call `reply` once, at any time. reply(None) declines the request."""
    on_unreachable: Callable[[int], None]  # messages to this member may have been lost
    on_process_ended: Callable[[int], None]  # the peer has no open connection, and its port refuses new ones
    on_refused: Callable[[int, PeerWelcome], None]  # the peer rejects this member; called on every attempt
    check_hello: Callable[[PeerHello], PeerWelcome]  # checks the sender against the member list
    on_other_cluster: Callable[[PeerHello], None] | None = None
    """Called with a hello that is rejected because of its cluster ID."""
    data_id: Callable[[int], int]
    """Returns the data ID (the random ID of a data directory) that the cluster has recorded for a member, or 0 if none
    is recorded yet."""
    members: Callable[[], Sequence[Member]]  # for a new member that wants to join
    feature_version: Callable[[], int]
    """Returns the feature version in use. A peer that supports only older feature versions would misread this member's
    state, so such a peer stops when it sees this value."""
    snapshot_channel: Callable[[PeerHello, asyncio.Transport], Channel] | None = None
    on_copy: Callable[[int, asyncio.Future[Connection]], None] | None = None
    """Called when a member with a corrupt database requests a snapshot on the given connection."""
    on_bad_copy: Callable[[int], None]
    """Called when a member that is repairing its database reports that this member's copy was corrupt."""
    http: Callable[[], asyncio.Protocol | None]
    """Returns a protocol for a connection that begins with an HTTP request, or None."""
