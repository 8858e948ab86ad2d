"""The archiver of the releases that wrote archive format 1, for the simulated clusters of world.py."""

import hashlib
import json
import os
import zlib
from datetime import UTC, datetime
from types import SimpleNamespace

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore.member.archive.format import FORMAT_1_ENCRYPTED, FORMAT_1_PLAIN, LENGTH
from kvstore.member.archive.layout import histories
from kvstore.member.archive.log_tail import LogGap, read_log
from kvstore.member.archive.tracker import NOT_RESTORABLE
from kvstore.member.wal.format import encode_entries


def encode(header, blocks, key):
    """Returns the bytes of an archive file in format 1."""
    data = FORMAT_1_ENCRYPTED if key else FORMAT_1_PLAIN
    for number, block in enumerate([json.dumps(header).encode(), *blocks], 1):
        content = zlib.compress(block, 1)
        if key:
            nonce = os.urandom(12)
            content = nonce + AESGCM(key).encrypt(nonce, content, LENGTH.pack(number))
        data += LENGTH.pack(len(content)) + content
    data += LENGTH.pack(0)
    return data + hashlib.sha256(data).digest()


class OldWriter:
    """The writer of an old leader. It continues the cluster's newest format 1 directory if the log reaches back to
    the end of that directory, and otherwise starts a new one. It does not see the directories of format 2.
    """

    restorable = NOT_RESTORABLE

    def __init__(self, cluster):
        self.cluster, self.session = cluster, None
        self.key = cluster.keys[0] if cluster.keys else None
        self.observations = []

    def observe(self, observations):
        self.observations.append(observations)

    def close(self):
        pass

    def write(self, is_final=False):
        cluster, latest = self.cluster, self.observations[-1]
        if self.session is None and cluster.archiver.writer is self:
            self._open()
        if self.session is None or latest.last <= self.session.written:
            return False
        first = self.session.written + 1
        entries = [entry for entry in cluster.entries if first <= entry.index <= latest.last]
        marks = [
            (observation.last, observation.revision, observation.time_ms)
            for observation in self.observations
            if observation.last >= first
        ]
        name = f"{first:016x}-{latest.last:016x}-{latest.revision:x}-{latest.time_ms:x}-0.log"
        self._store(self.session.history_id, name, {"marks": marks}, b"".join(encode_entries(entries)))
        self.session.written = latest.last
        return False

    def _open(self):
        cluster = self.cluster
        own_histories = [
            history
            for history in histories(cluster.world.store.list()).values()
            if history.is_format_1 and history.id in cluster.histories
        ]
        if own_histories and self._reaches(own_histories[-1].last):
            self.session = SimpleNamespace(history_id=own_histories[-1].id, written=own_histories[-1].last)
            return
        cluster.world.now_ms += 1000  # The names of directories have a resolution of a second.
        began = datetime.fromtimestamp(cluster.wall_ms // 1000, UTC)
        history_id = f"{began:%Y%m%dT%H%M%SZ}-{cluster.task.cluster_id:x}"
        cluster.machine.flush()
        path = cluster.world.path()
        index, term, revision = cluster.machine.database.snapshot_to(str(path))
        cluster.histories.add(history_id)
        name = f"{index:016x}-{revision:x}-{cluster.wall_ms:x}.base"
        self._store(history_id, name, {"term": term}, path.read_bytes())
        self.session = SimpleNamespace(history_id=history_id, written=index)

    def _reaches(self, index):
        """Returns whether the log still contains the entry at this index."""
        try:
            return (
                read_log(self.cluster.task.log, index - 1, self.cluster.index, self.cluster.term) is not None
            )
        except LogGap:
            return False

    def _store(self, history_id, name, header, content):
        header = {**header, "data_ids": self.cluster.task.data_ids}
        self.cluster.world.store.write(f"{history_id}/{name}", [encode(header, [content], self.key)])
