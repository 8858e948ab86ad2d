"""Reads and writes the files of an archive, in any supported format."""

import io
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from kvstore.member.archive import format as files
from kvstore.member.archive.entries import Stamped, decode_blocks, decode_format_1_blocks
from kvstore.member.archive.format import Corrupt, Header, Identity, Parent, Unusable, WrongKey
from kvstore.member.archive.layout import File, History, Segment, histories, name_of
from kvstore.member.archive.store_ids import store_ids
from kvstore.member.archive.stores import NotFound, Store

COMPARED_SEGMENTS: Final = 3
"""Two histories are compared in this many pairs of overlapping segments, starting with the newest. Logs that have
diverged never agree again, so the newest pair is usually enough. More are needed if that pair overlaps only in an entry
without data."""
_UNKNOWN_IDENTITY = Identity(name="", data_ids=(), created_ms=0, retention_s=0.0)


class BadFile(Exception):
    """A file is missing, corrupt or encrypted with an unknown key. The message starts with its path."""

    def __init__(self, history: str, file: File, cause: Unusable | NotFound) -> None:
        super().__init__(f"{history}/{file.name} {'is missing' if isinstance(cause, NotFound) else cause}")
        self.file = file
        self.is_missing = isinstance(cause, NotFound)
        self.needs_key = isinstance(cause, WrongKey)


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """A history and the header of its newest readable file. In this class, "store" means the cluster that wrote the
    history (store_ids.py)."""

    history: History
    header: Header
    store_ids: tuple[str, ...] = ()
    """The ID of the store that wrote the history, followed by the store's aliases."""
    origin: Parent | None = None
    """The parent if the history descends from another store, and otherwise None. Its `id` is the ID of that store."""

    @property
    def store_id(self) -> str:
        """The ID that operators see. It is the same for all histories of a store."""
        return self.store_ids[0]

    @property
    def id(self) -> str:
        return self.history.id

    @property
    def identity(self) -> Identity:
        return self.header.identity

    @property
    def is_encrypted(self) -> bool:
        return bool(self.header.key_id)


class Repository:
    """An archive and its encryption keys. The first key encrypts new files. Methods raise StoreFailed."""

    def __init__(self, store: Store, keys: Sequence[bytes] = ()) -> None:
        self.store = store
        self.keys = keys
        self.key_id = files.key_id(keys[0]) if keys else ""
        self.on_read: Callable[[int], object] | None = None
        """Called with the number of bytes that each read of a segment or base snapshot returns."""
        self._disagreements: dict[tuple[str, str], bool] = {}
        """Whether the segments with these two paths hold different entries at the same index."""

    def history(self, history_id: str) -> History:
        """Lists the files of one history. The result is empty if the history does not exist."""
        return histories(self.store.list(history_id)).get(history_id, History(history_id))

    def catalog(self) -> dict[str, CatalogEntry]:
        """Returns all histories by ID, oldest first."""
        entries = [self._describe(history) for history in histories(self.store.list()).values()]
        entries.sort(key=lambda entry: (entry.identity.created_ms, entry.id))
        for position, entry in enumerate(entries):
            if entry.history.is_format_1:
                entries[position] = _with_format_1_parent(entry, entries[:position])
        ids = store_ids({entry.id: entry for entry in entries}, self._disagree)
        store_id_by_alias = {name: names[0] for names in ids.values() for name in names}
        for position, entry in enumerate(entries):
            parent, origin = entry.identity.parent, None
            if parent is not None and parent.id not in ids[entry.id]:
                origin = replace(parent, id=store_id_by_alias.get(parent.id, parent.id))
            entries[position] = replace(entry, store_ids=ids[entry.id], origin=origin)
        return {entry.id: entry for entry in entries}

    def reader_of(self, entry: CatalogEntry) -> Repository:
        """Returns a repository that can read this history. A repository with keys rejects plaintext files, so a
        plaintext history needs a repository without keys."""
        if entry.is_encrypted or not self.keys:
            return self
        reader = Repository(self.store)
        reader.on_read = self.on_read
        return reader

    def has_key(self, entry: CatalogEntry) -> bool:
        """Returns whether the newest readable file of a history is plaintext or can be decrypted."""
        # Format 1 has no key ID. The data IDs are known only if decryption succeeded.
        if entry.history.is_format_1:
            return not entry.is_encrypted or bool(entry.identity.data_ids)
        return entry.header.key_id in ("", *map(files.key_id, self.keys))

    def _disagree(self, one: CatalogEntry, other: CatalogEntry) -> bool:
        """Returns whether two histories hold different entries at the same index, as far as they can be read."""
        pairs = [
            (first, second)
            for first in one.history.segments
            for second in other.history.segments
            if first.first <= second.last and second.first <= first.last
        ]
        pairs.sort(key=lambda pair: -min(pair[0].last, pair[1].last))
        for first, second in pairs[:COMPARED_SEGMENTS]:
            paths = f"{one.id}/{first.name}", f"{other.id}/{second.name}"
            if paths not in self._disagreements:
                with suppress(BadFile):
                    first_digests = dict(_digests(self.reader_of(one).entries(one.history, first)))
                    second_digests = _digests(self.reader_of(other).entries(other.history, second))
                    self._disagreements[paths] = any(
                        first_digests.get(index, digest) != digest for index, digest in second_digests
                    )
            if self._disagreements.get(paths):
                return True
        return False

    def _describe(self, history: History) -> CatalogEntry:
        for file in reversed(history.files):
            try:
                return CatalogEntry(history, self.header(history, file))
            except BadFile:
                continue
        return CatalogEntry(history, Header(_UNKNOWN_IDENTITY, 0, None))

    def header(self, history: History, file: File) -> Header:
        """Reads only the beginning of a file. Raises BadFile."""
        path = f"{history.id}/{file.name}"
        with _as_bad_file(history, file), self.store.open(path) as stream:
            if not history.is_format_1:
                return files.decode(stream.read, path, self.keys)[0]
            is_encrypted, blocks = files.decode_format_1(stream.read, self.keys, accept_plaintext=True)
            try:
                fields = json.loads(next(blocks, b"{}"))
            except WrongKey:
                fields = {}
        start_time_text, _, cluster_id = history.id.partition("-")
        created_ms = min(
            int(datetime.fromisoformat(start_time_text).timestamp() * 1000), history.files[0].time_ms
        )
        identity = Identity(f"cluster {cluster_id}", tuple(fields.get("data_ids", ())), created_ms, 0.0)
        return Header(identity, fields.get("term", 0), None, key_id="unknown" if is_encrypted else "")

    def blocks(self, history: History, file: File, map_blocks: files.MapBlocks = map) -> Iterator[bytes]:
        """Yields the content of a file as it arrives. The checksum is verified only at the end. Raises BadFile."""
        path = f"{history.id}/{file.name}"
        with _as_bad_file(history, file), self.store.open(path) as stream:

            def read(size: int) -> bytes:
                data = stream.read(size)
                if self.on_read is not None:
                    self.on_read(len(data))
                return data

            if history.is_format_1:
                _, blocks = files.decode_format_1(read, self.keys)
                next(blocks, None)
            else:
                _, blocks = files.decode(read, path, self.keys, map_blocks)
            yield from blocks

    def entries(
        self, history: History, segment: Segment, on_header: Callable[[Header], object] | None = None
    ) -> Iterator[Stamped]:
        """Yields the entries of a segment, after verifying its checksum. Raises BadFile."""
        path = f"{history.id}/{segment.name}"
        with _as_bad_file(history, segment):
            with self.store.open(path) as stream:
                data = stream.read()
            if self.on_read is not None:
                self.on_read(len(data))
            files.check_digest(data)
            if history.is_format_1:
                _, blocks = files.decode_format_1(io.BytesIO(data).read, self.keys)
                entries = decode_format_1_blocks(blocks, json.loads(next(blocks))["marks"])
            else:
                header, blocks = files.decode(io.BytesIO(data).read, path, self.keys)
                if on_header is not None:
                    on_header(header)
                entries = decode_blocks(blocks)
            expected_index = segment.first
            for stamped in entries:
                if stamped.entry.index != expected_index or expected_index > segment.last:
                    raise Corrupt(f"it holds entry {stamped.entry.index} in place of entry {expected_index}")
                expected_index += 1
                yield stamped
            if expected_index <= segment.last:
                raise Corrupt(f"it lacks entry {expected_index}")

    def verify(self, history: History, file: File) -> None:
        """Reads a whole file. Raises BadFile."""
        for _ in self.entries(history, file) if isinstance(file, Segment) else self.blocks(history, file):
            pass

    def first_conflict(
        self, history: History, segments: Iterable[Segment], on_bad: Callable[[BadFile], object]
    ) -> int | None:
        """Returns the lowest index at which these overlapping segments disagree, or None.

        Segments of one cluster always agree. A conflict proves that a copy of a data directory also wrote to this
        history."""
        digest_by_index: dict[int, int] = {}
        conflicts: list[int] = []
        for segment in segments:
            try:
                for index, digest in _digests(self.entries(history, segment)):
                    if digest_by_index.setdefault(index, digest) != digest:
                        conflicts.append(index)
                        break
            except BadFile as error:
                on_bad(error)
        return min(conflicts, default=None)

    def write[AnyFile: File](
        self, history_id: str, file: AnyFile, header: Header, blocks: Iterable[bytes]
    ) -> AnyFile:
        """Stores a new file, and returns it with its name and size."""
        name, size = name_of(file), 0
        path = f"{history_id}/{name}"

        def parts() -> Iterator[bytes]:
            nonlocal size
            for part in files.encode(path, header, blocks, self.keys[0] if self.keys else None):
                size += len(part)
                yield part

        self.store.write(path, parts())
        return replace(file, name=name, size=size)


def _digests(entries: Iterable[Stamped]) -> Iterator[tuple[int, int]]:
    """Yields the index of each entry, and a hash of its term and data."""
    return ((entry.index, hash((entry.term, entry.data))) for entry, _, _ in entries)


@contextmanager
def _as_bad_file(history: History, file: File) -> Iterator[None]:
    try:
        yield
    except (Unusable, NotFound) as cause:
        raise BadFile(history.id, file, cause) from None


def _with_format_1_parent(entry: CatalogEntry, older: Sequence[CatalogEntry]) -> CatalogEntry:
    """Links a format 1 history to its predecessor. Format 1 started a new directory after each gap in the log. That
    includes the gaps during which a member that writes format 2 was the leader."""
    for other in reversed(older):
        if not set(entry.identity.data_ids).isdisjoint(other.identity.data_ids):
            if other.history.is_format_1:
                is_continued = other.history.last <= entry.history.files[0].last
            else:  # The logs overlap if the leadership moved back again. store_ids.py then compares them.
                is_continued = other.history.files[0].last <= entry.history.last
            parent = Parent(other.id, "continuation" if is_continued else "divergence", other.history.age_ms)
            identity = replace(entry.identity, parent=parent)
            return replace(entry, header=replace(entry.header, identity=identity))
    return entry
