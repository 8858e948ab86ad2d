"""The replicated list of members. Pure."""

from collections.abc import Collection, Sequence

from kvstore.member.state.encoding.records import MEMBERS, META
from kvstore.member.state.storage.tables import CONF_KEY, ID, REMOVED_PREFIX, Tables, removed_key
from kvstore.member.state.storage.write_buffer import MemTable
from kvstore.pb.internal_pb2 import MemberRecord


class Cluster:
    """The members as of the applied index, the ids that may never be used again, and the encoded Raft configuration."""

    def __init__(self, store: Tables) -> None:
        self.members: dict[int, MemberRecord] = {
            ID.unpack(key)[0]: MemberRecord.FromString(value) for key, value in store.table(MEMBERS)
        }
        self.removed: set[int] = {
            ID.unpack(key[len(REMOVED_PREFIX) :])[0]
            for key, _ in store.table(META)
            if key.startswith(REMOVED_PREFIX)
        }
        self.conf = store.get(META, CONF_KEY) or b""

    def reconfigure(
        self, conf: bytes, members: Collection[int], added: Sequence[MemberRecord], into: MemTable
    ) -> None:
        """Adds the members in `added`, and permanently removes every member that is not in `members`. The changes are
        written to the memtable `into`."""
        for record in added:
            member_id = record.member.ID
            if member_id not in self.removed:
                self.members[member_id] = record
                into.operations[MEMBERS, ID.pack(member_id)] = record.SerializeToString()
        for member_id in sorted(self.members.keys() - set(members)):
            del self.members[member_id]
            self.removed.add(member_id)
            into.operations[MEMBERS, ID.pack(member_id)] = None
            into.operations[META, removed_key(member_id)] = b""
        self.conf = into.operations[META, CONF_KEY] = conf

    def members_older_than(self, feature_version: int) -> list[int]:
        """Returns the IDs of the members that do not support `feature_version`. Members that have never started are
        not included: if such a member runs an older version, it stops at the first unknown command."""
        return [
            member_id
            for member_id, record in sorted(self.members.items())
            if record.data_id and record.level < feature_version
        ]
