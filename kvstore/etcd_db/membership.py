"""The members of an etcd cluster, and how the entries of its log change them. This module performs no I/O.

etcd commits a membership change first and validates it when it applies the entry. Its log therefore also contains the
changes that it rejected, and code that replays the log has to reject the same changes.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from google.protobuf.message import DecodeError

from kvstore.etcd_db import wal
from kvstore.pb.etcdlog_pb2 import ConfChange, Entry, PublishRequest, Request, V2Request
from kvstore.pb.etcdserverpb_pb2 import Member

DEFAULT_MAX_LEARNERS = 1


@dataclass(frozen=True)
class Membership:
    """The members as of one log entry. Neither this object nor the Member messages in it are ever modified."""

    members: Mapping[int, Member] = field(default_factory=dict)  # by ID; isLearner is not set
    learners: frozenset[int] = frozenset()
    removed: frozenset[int] = frozenset()  # IDs that can never be added again

    @property
    def voters(self) -> frozenset[int]:
        return frozenset(self.members) - self.learners

    def after(self, change: ConfChange, max_learners: int) -> Membership | None:
        """Returns the membership after a change, or None if etcd rejects the change. Raises BadLog."""
        node_id = change.node_id
        try:
            context = json.loads(change.context) if change.context else {}
        except ValueError as error:
            raise wal.BadLog(f"cannot parse the change of member {node_id:x}: {error}") from None
        urls = context.get("peerURLs") or []
        others = {member_id: member for member_id, member in self.members.items() if member_id != node_id}
        url_is_taken = any(url in member.peerURLs for member in others.values() for url in urls)
        if change.type == wal.REMOVE:
            if node_id not in self.members:
                return None
            return Membership(others, self.learners - {node_id}, self.removed | {node_id})
        if change.type == wal.UPDATE:
            if node_id not in self.members or url_is_taken:
                return None
            old_member = self.members[node_id]
            return self._with(
                Member(ID=node_id, name=old_member.name, peerURLs=urls, clientURLs=old_member.clientURLs)
            )
        if context.get("isPromote"):
            return replace(self, learners=self.learners - {node_id}) if node_id in self.learners else None
        learners = self.learners | {node_id} if change.type == wal.ADD_LEARNER else self.learners
        if node_id in self.members or node_id in self.removed or url_is_taken:
            return None
        if node_id in learners and len(learners) > max_learners:
            return None
        new_member = Member(
            ID=node_id, name=context.get("name"), peerURLs=urls, clientURLs=context.get("clientURLs")
        )
        return replace(self._with(new_member), learners=learners)

    def after_publishing(self, published: Member) -> Membership:
        """Returns the membership after a member has published its name and client URLs."""
        if published.ID not in self.members:
            return self
        urls = self.members[published.ID].peerURLs
        return self._with(
            Member(ID=published.ID, name=published.name, peerURLs=urls, clientURLs=published.clientURLs)
        )

    def _with(self, member: Member) -> Membership:
        return replace(self, members={**self.members, member.ID: member})


def published_by(entry: Entry) -> Member | None:
    """Returns the ID, name and client URLs that a member publishes in this entry, or None for any other entry."""
    if entry.type != wal.REQUEST:
        return None
    try:
        request = Request.FromString(entry.data)
        if request.HasField("cluster_member_attr_set"):
            publish = PublishRequest.FromString(request.cluster_member_attr_set)
            return Member(
                ID=publish.member_id, name=publish.attributes.name, clientURLs=publish.attributes.client_urls
            )
        if request.v2 != b"PUT":  # before 3.6, the entry is a request of the v2 API
            return None
        v2 = V2Request.FromString(entry.data)
        match v2.path.split(b"/"):
            case [b"", b"0", b"members", member_id, b"attributes"]:
                attributes = json.loads(v2.val)
                return Member(
                    ID=int(member_id, 16),
                    name=attributes.get("name"),
                    clientURLs=attributes.get("clientURLs"),
                )
    except (DecodeError, ValueError) as error:
        raise wal.BadLog(f"entry {entry.index} cannot be read: {error}") from None
    return None
