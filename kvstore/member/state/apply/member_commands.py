"""Applies the commands that change the names, URLs and versions of members. Membership itself is changed by
configuration entries (StateMachine.apply_config)."""

from collections.abc import Callable

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.encoding.records import MEMBERS
from kvstore.member.state.storage.tables import ID
from kvstore.member.state.storage.write_buffer import WriteBuffer
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord


class MemberCommands:
    """Updates the records of members, and adds the changed records to the write buffer."""

    def __init__(self, members: dict[int, MemberRecord], write_buffer: WriteBuffer) -> None:
        self._members = members
        self._write_buffer = write_buffer

    def handlers(self) -> dict[int, Callable[[bytes], bytes]]:
        return {Kind.MEMBER_PUBLISH: self._publish, Kind.MEMBER_UPDATE: self._update}

    def _publish(self, payload: bytes) -> bytes:
        """Records a member's name, client URLs, data directory ID and feature version. Only MemberUpdate changes its
        peer URLs. Ignored if the member has been removed."""
        published_record = MemberRecord.FromString(payload)
        record = self._members.get(published_record.member.ID)
        if record is not None:
            record.member.name = published_record.member.name
            record.member.clientURLs[:] = published_record.member.clientURLs
            record.data_id = published_record.data_id
            record.level = published_record.level  # `level` is the stored name of the feature version
            self._store(record)
        return b""

    def _update(self, payload: bytes) -> bytes:
        """Changes a member's peer URLs."""
        request = Member.FromString(payload)
        record = self._members.get(request.ID)
        if record is None:
            raise errors.MemberNotFound
        urls_of_other_members = {
            url for other in self._members.values() if other is not record for url in other.member.peerURLs
        }
        if urls_of_other_members & set(request.peerURLs):
            raise errors.PeerUrlExists
        record.member.peerURLs[:] = request.peerURLs
        self._store(record)
        return b""

    def _store(self, record: MemberRecord) -> None:
        """Stores a record, and replaces the message in memory with a copy. Protobuf frees the former contents of a
        field only together with the whole message."""
        self._write_buffer.is_urgent = True
        content = record.SerializeToString()
        self._write_buffer.active_memtable.operations[MEMBERS, ID.pack(record.member.ID)] = content
        self._members[record.member.ID] = MemberRecord.FromString(content)
