"""A disk in memory that keeps only what was synced, and fails as real disks do.

Every call that changes something is one step. `crash_at` raises PowerCut at that step, which may be partly
complete. crash() then decides what survives the restart: any subset of the unsynced 512-byte sectors of each file,
and any subset of the unsynced names in each directory.
"""

import errno
import os
from dataclasses import dataclass, field

SECTOR = 512


class PowerCut(BaseException):
    """A simulated power cut. It is not an Exception, so that nothing in the program catches it."""


@dataclass(slots=True)
class Inode:
    content: bytearray = field(default_factory=bytearray)  # as the program reads it
    durable: bytearray = field(default_factory=bytearray)
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)
    """The unsynced changes: (offset, data) for a write, or (new size, None) for a truncation."""


@dataclass(slots=True)
class NameChange:
    removed: str | None
    added: str | None
    inode: Inode | None

    def apply(self, names):
        names.pop(self.removed, None)
        if self.added is not None:
            names[self.added] = self.inode


def _apply(target, offset, data):
    if data is None:
        if offset < len(target):
            del target[offset:]
        else:
            target.extend(bytes(offset - len(target)))
        return
    if len(target) < offset:
        target.extend(bytes(offset - len(target)))
    target[offset : offset + len(data)] = data


class SimulatedDisk:
    def __init__(self, *, crash_at=None):
        self.crash_at = crash_at
        self.steps = 0
        self.story = []  # a description of each step so far
        self.fail_at = {}  # step -> errno
        self.fsync_broken = False
        self._names = {}
        self._durable_names = {}
        self._changes = {}
        self._directories = set()
        self._handles = {}
        self._next_handle = 100
        self._locked = set()

    # Faults

    def crash(self, rng, mode="random"):
        """Restarts after a power cut. `mode` says how much unsynced data is kept: none, all, prefix or random."""
        inodes = {id(i): i for i in [*self._names.values(), *self._durable_names.values()]}
        for inode in inodes.values():
            for offset, data in _survivors(_sectors(inode.pending), rng, mode):
                _apply(inode.durable, offset, data)
            inode.pending.clear()
            inode.content = bytearray(inode.durable)
        for changes in self._changes.values():
            for change in _survivors(changes, rng, mode):
                change.apply(self._durable_names)
        self._names = dict(self._durable_names)
        self._changes.clear()
        self._handles.clear()
        self._locked.clear()
        self.crash_at = None
        self.fail_at.clear()

    def flip(self, path, offset, bit=0):
        """Flips a bit of the stored data."""
        for content in (self._names[path].content, self._names[path].durable):
            content[offset] ^= 1 << bit

    def contents(self, path):
        return bytes(self._names[path].content)

    def copy(self):
        """Returns the disk as it is after a clean restart of the host, when all data is durable."""
        other = SimulatedDisk()
        for path, inode in self._names.items():
            duplicate = Inode(bytearray(inode.content), bytearray(inode.content))
            other._names[path] = other._durable_names[path] = duplicate
        other._directories = set(self._directories)
        return other

    def _step(self, description, apply_partly=None):
        self.steps += 1
        self.story.append(description)
        if self.crash_at == self.steps:
            if apply_partly is not None:
                apply_partly()
            raise PowerCut(description)
        if self.steps in self.fail_at:
            code = self.fail_at[self.steps]
            if description.startswith("write") and apply_partly is not None:
                apply_partly()  # a write may store data before it fails
            if description.startswith(("fdatasync", "fsync")):
                self.fsync_broken = True
            raise OSError(code, os.strerror(code))

    # kvstore.member.wal.disk.Disk

    def make_directory(self, path):
        self._step(f"mkdir {path}")
        self._directories.add(path)

    def lock(self, directory):
        if directory in self._locked:
            raise BlockingIOError(errno.EWOULDBLOCK, "locked")
        self._locked.add(directory)
        return self._handle(directory)

    def list(self, directory):
        return sorted(os.path.basename(path) for path in self._names if os.path.dirname(path) == directory)

    def exists(self, path):
        return path in self._names or path in self._directories

    def size(self, path):
        return len(self._inode(path).content)

    def open(self, path, *, create=False):
        if create:
            inode = Inode()
            self._step(f"create {path}", lambda: self._change(NameChange(None, path, inode)))
            self._change(NameChange(None, path, inode))
        return self._handle(self._inode(path))

    def close(self, handle):
        target = self._handles.pop(handle, None)
        if isinstance(target, str):
            self._locked.discard(target)

    def read(self, handle, *, offset, size):
        return bytes(self._file(handle).content[offset : offset + size])

    def write(self, handle, buffers, *, offset):
        data = b"".join(buffers)
        inode = self._file(handle)
        self._step(f"write {len(data)} at {offset}", lambda: self._store(inode, offset, data))
        self._store(inode, offset, data)

    def write_durably(self, handle, buffers, *, offset):
        self.write(handle, buffers, offset=offset)
        self.fdatasync(handle)

    def truncate(self, handle, size):
        inode = self._file(handle)
        self._step(f"truncate {size}")
        self._store(inode, size, None)

    preallocate = truncate

    def fdatasync(self, handle):
        inode = self._file(handle)
        try:
            self._step("fdatasync")
        except OSError:
            inode.pending.clear()  # the kernel marks the pages clean without writing them
            raise
        if self.fsync_broken:
            inode.pending.clear()  # after a failed sync, later ones succeed without writing
            return
        inode.durable = bytearray(inode.content)
        inode.pending.clear()

    fsync = fdatasync

    def rename(self, source, target):
        change = NameChange(source, target, self._inode(source))
        self._step(f"rename {source} {target}", lambda: self._change(change))
        self._change(change)

    def unlink(self, path):
        self._inode(path)
        self._step(f"unlink {path}", lambda: self._change(NameChange(path, None, None)))
        self._change(NameChange(path, None, None))

    def fsync_directory(self, path):
        self._step(f"fsync directory {path}")
        for change in self._changes.pop(path, []):
            change.apply(self._durable_names)

    # Internals

    def _handle(self, target):
        self._next_handle += 1
        self._handles[self._next_handle] = target
        return self._next_handle

    def _inode(self, path):
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return self._names[path]

    def _file(self, handle):
        inode = self._handles[handle]
        assert isinstance(inode, Inode), f"handle {handle} is a directory"
        return inode

    def _change(self, change):
        change.apply(self._names)
        name = change.added or change.removed
        self._changes.setdefault(os.path.dirname(name), []).append(change)

    def _store(self, inode, offset, data):
        inode.pending.append((offset, data))
        _apply(inode.content, offset, data)


def _sectors(pending):
    """Splits pending writes at sector boundaries."""
    pieces = []
    for offset, data in pending:
        if data is None:
            pieces.append((offset, None))
            continue
        position = 0
        while position < len(data):
            size = SECTOR - (offset + position) % SECTOR
            pieces.append((offset + position, data[position : position + size]))
            position += size
    return pieces


def _survivors(pieces, rng, mode):
    if mode == "none":
        return []
    if mode == "all":
        return list(pieces)
    if mode == "prefix":
        return list(pieces[: rng.randint(0, len(pieces))])
    return [piece for piece in pieces if rng.random() < 0.5]
