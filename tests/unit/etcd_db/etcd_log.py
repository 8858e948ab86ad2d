"""Writes files in the format of etcd's write-ahead log."""

import google_crc32c

from kvstore.etcd_db.wal import CHECKSUM, ENTRY, METADATA, SNAPSHOT, STATE
from kvstore.pb.etcdlog_pb2 import Entry, HardState, Metadata, Record, SnapshotMark


class Writer:
    """Writes the consecutive segment files of one log."""

    def __init__(self, directory, member_id=1):
        self.member_id = member_id
        self.directory = directory
        self.crc = 0
        self.count = 0

    def file(self, first_index, entries, *, term=0):
        """Writes the next segment, and returns its path. `entries` may also contain hard states and snapshot marks.

        A hard state is appended if the last record is an entry, or if `term` is given. `term` is the member's current
        term, and defaults to that of the last entry.
        """
        path = self.directory / f"{self.count:016x}-{first_index:016x}.wal"
        self.count += 1
        records = [(METADATA, Metadata(node_id=self.member_id, cluster_id=2).SerializeToString())]
        kinds = {Entry: ENTRY, HardState: STATE, SnapshotMark: SNAPSHOT}
        records += [(kinds[type(record)], record.SerializeToString()) for record in entries]
        last = entries[-1] if entries else None
        if isinstance(last, Entry) or term:
            records.append((STATE, HardState(term=term or last.term, commit=1).SerializeToString()))
        data = frame(Record(type=CHECKSUM, crc=self.crc))
        for kind, content in records:
            self.crc = google_crc32c.extend(self.crc, content)
            data += frame(Record(type=kind, crc=self.crc, data=content))
        path.write_bytes(data + bytes(4096))
        return path


def frame(record):
    """Returns a record with its length prefix, padded to a multiple of 8 bytes."""
    content = record.SerializeToString()
    padding = -len(content) % 8
    length = len(content) | (0x80 | padding) << 56 if padding else len(content)
    return length.to_bytes(8, "little") + content + bytes(padding)
