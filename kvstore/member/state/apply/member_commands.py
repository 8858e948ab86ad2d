"""Applies the commands that change what the cluster knows of its members: names, URLs, versions. Who is a member is
decided by configuration entries instead (StateMachine.apply_config)."""

from __future__ import annotations

from collections.abc import Callable

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.encoding.records import MEMBERS
from kvstore.member.state.storage.tables import ID
from kvstore.member.state.storage.write_buffer import WriteBuffer
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord


class MemberCommands:
    def __init__(self, members: dict[int, MemberRecord], write_buffer: WriteBuffer) -> None:
        self._members = members
        self._write_buffer = write_buffer

    def effects(self) -> dict[int, Callable[[bytes], bytes]]:
        return {Kind.MEMBER_PUBLISH: self._publish, Kind.MEMBER_UPDATE: self._update}

    def _publish(self, payload: bytes) -> bytes:
        """Records a member's name, client URLs, data directory id and command level. Its peer URLs are changed by
        MemberUpdate only. Ignored if the member was removed meanwhile."""
        published = MemberRecord.FromString(payload)
        record = self._members.get(published.member.ID)
        if record is not None:
            record.member.name = published.member.name
            record.member.clientURLs[:] = published.member.clientURLs
            record.data_id = published.data_id
            record.level = published.level
            self._store(record)
        return b""

    def _update(self, payload: bytes) -> bytes:
        """Changes a member's peer URLs."""
        request = Member.FromString(payload)
        record = self._members.get(request.ID)
        if record is None:
            raise errors.MemberNotFound
        others = {
            url for each in self._members.values() if each is not record for url in each.member.peerURLs
        }
        if others & set(request.peerURLs):
            raise errors.PeerUrlExists
        record.member.peerURLs[:] = request.peerURLs
        self._store(record)
        return b""

    def _store(self, record: MemberRecord) -> None:
        self._write_buffer.is_urgent = True
        operations = self._write_buffer.filling.operations
        operations[MEMBERS, ID.pack(record.member.ID)] = record.SerializeToString()
