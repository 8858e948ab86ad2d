"""Accounts for the size of the database, and enforces --quota-backend-bytes. Pure."""

from collections.abc import Callable
from typing import Final

PUT_COST_BYTES: Final = 256
LEASE_COST_BYTES: Final = 64
"""The bytes that etcd charges for a put, in addition to its key and value (PUT_COST_BYTES), and for a lease
(LEASE_COST_BYTES)."""
ROOM_SHARE: Final = 0.9
"""When usage falls below this fraction of the quota, the alarm may be disarmed."""


class Space:
    """Tracks the storage quota and its usage in bytes, and whether the NOSPACE alarm is active.

        used = what etcd's database would have in use (Reader.sizes) + what is applied and not stored yet

    Every write that needs space calls admit() before it is enqueued. Between two measurements, admit() subtracts the
    maximum cost of each write (etcd's estimate), so that a burst cannot overshoot the quota by much. Deletes,
    compactions and revocations bypass admit(), and may exceed the quota.
    """

    def __init__(self, quota_bytes: int, ceiling_bytes: int, unflushed_bytes: Callable[[], int]) -> None:
        """A `quota_bytes` of 0 or less means no quota. `ceiling_bytes` limits the file size, because LMDB's map must
        never fill up."""
        self._ceiling = ceiling_bytes
        self._unflushed_bytes = unflushed_bytes
        self.db_size = self.db_size_in_use = 0
        """The sizes that users compare with the quota. As in etcd, db_size only grows until Defragment."""
        self.stored_bytes = 0
        """The size of the data in the database file, and so in a snapshot."""
        self.quota = quota_bytes if 0 < quota_bytes < ceiling_bytes else ceiling_bytes
        self.used = 0
        self.alarmed = False  # whether any member has raised NOSPACE; the same on all members
        self._bytes_left = self.quota
        self._has_rejected_write = False  # a write was rejected since the last forget_refusal()

    def file_measured(self, in_use: int, stored: int) -> None:
        """Records the result of Reader.sizes() after a commit."""
        self.db_size, self.db_size_in_use, self.stored_bytes = max(self.db_size, in_use), in_use, stored
        self.measure()

    def file_replaced(self, in_use: int, stored: int) -> None:
        """Like file_measured(), for a file that was just opened."""
        self.db_size = 0
        self.file_measured(in_use, stored)

    def measure(self) -> None:
        """Recomputes the usage from the applied writes, and discards the estimates of admit()."""
        unflushed = self._unflushed_bytes()
        self._bytes_left = min(
            self.quota - self.db_size_in_use - unflushed, self._ceiling - self.stored_bytes - 2 * unflushed
        )
        self.used = self.quota - self._bytes_left

    @property
    def is_over_quota(self) -> bool:
        """Whether writes that take space are rejected, because the quota is reached or the NOSPACE alarm is active."""
        self.measure()
        return self.alarmed or self.used >= self.quota

    def admit(self, cost: int) -> bool:
        """Reserves bytes for a write until the next measurement, and returns whether there is room for it."""
        if cost > self._bytes_left or self.alarmed:
            self._has_rejected_write = True
            return False
        self._bytes_left -= cost
        return True

    @property
    def is_full(self) -> bool:
        """Whether this member should raise the alarm. A single large write that does not fit is rejected without an
        alarm, as long as there is room for other writes."""
        return self.used >= self.quota or (self._has_rejected_write and not self.has_room)

    @property
    def has_room(self) -> bool:
        return self.used < ROOM_SHARE * self.quota

    def forget_refusal(self) -> None:
        """Call this after reading is_full, so that the next read considers only newer rejections."""
        self._has_rejected_write = False
