"""The fences that keep a delayed announcement from overriding a later state or a withdrawal. Pure.

An announcer that has given up a stream with an unanswered announcement sets a *fence*: from then on, its streams with
lower numbers cannot announce the instance. A fence outlives the instance's lease, because a withdrawal deletes the
lease. No delay is too long for a fence, which is dropped only when FENCES_MAX later ones exist.

Only such announcers set fences, so other announcements cost nothing, and a cluster can be downgraded in place until
its first fence.
"""

import hashlib
import struct
from typing import Final

from kvstore.member.state import sessions
from kvstore.member.state.encoding.records import META
from kvstore.member.state.storage.tables import FENCE_PREFIX, Tables, lease_db_key
from kvstore.member.state.storage.write_buffer import MemTable

FENCES_MAX: Final = 16_384
"""The number of fences that are kept, which take about 3 MB. All members must have the same limit."""
_FENCE: Final = struct.Struct(">QI")  # the position among all fences so far, the lowest valid stream number


class Fences:
    """The lowest stream number that may announce, for each instance that has a fence."""

    def __init__(self, store: Tables) -> None:
        self._numbers: dict[bytes, int] = {}  # oldest first
        self._position = 0
        # A value begins with its position in big-endian order, so it sorts by age.
        for value, key in sorted(
            [(value, key) for key, value in store.table(META) if key.startswith(FENCE_PREFIX)]
        ):
            self._position, self._numbers[key] = _FENCE.unpack(value)

    def rejects(self, lease_id: int, key: bytes, session: int) -> bool:
        """Returns whether the session's stream is behind the instance's fence."""
        if not self._numbers:
            return False
        return sessions.stream_number_of(session) < self._numbers.get(_db_key(lease_id, key), 0)

    def add(self, lease_id: int, key: bytes, stream_number: int, into: MemTable) -> None:
        """Sets or raises an instance's fence. The changes are written to the memtable `into`."""
        db_key = _db_key(lease_id, key)
        number = max(self._numbers.pop(db_key, 0), min(stream_number, sessions.STREAM_NUMBER_MAX))
        self._numbers[db_key] = number
        self._position += 1
        into.operations[META, db_key] = _FENCE.pack(self._position, number)
        if len(self._numbers) > FENCES_MAX:
            oldest = next(iter(self._numbers))
            del self._numbers[oldest]
            into.operations[META, oldest] = None


def _db_key(lease_id: int, key: bytes) -> bytes:
    """The instance's key is included, so that a user can fence only the instances that the user may announce."""
    return FENCE_PREFIX + hashlib.sha256(lease_db_key(lease_id) + key).digest()[:16]
