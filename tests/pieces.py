"""The limits of what a member does in one iteration of its event loop. Tests lower them, to need little data."""

from kvstore.member.state import (
    apply,
    deletions,
    lease_commands,
    lessor,
    mvcc,
    quotas,
    sorting,
    tombstones,
    txn,
    watch_hub,
    write_buffer,
)

PIECES = [
    (apply, "COMMANDS_AT_ONCE"),
    (apply, "VISITED_AT_ONCE"),
    (deletions, "DETACHED_AT_ONCE"),
    (deletions, "KEYS_AT_ONCE"),
    (lease_commands, "DELETED_AT_ONCE"),
    (lease_commands, "LEASES_AT_ONCE"),
    (lessor, "LEASES_AT_ONCE"),
    (mvcc, "CHANGES_AT_ONCE"),
    (quotas, "VISITED_AT_ONCE"),
    (sorting, "MERGED_AT_ONCE"),
    (tombstones, "BLOCK_KEYS"),
    (txn, "AT_ONCE_MAX"),
    (watch_hub, "JOINED_BYTES_MAX"),
    (watch_hub, "MERGED_BYTES_MAX"),
    (watch_hub, "READ_AT_ONCE"),
    (watch_hub, "DELIVERED_AT_ONCE"),
    (write_buffer, "KEYS_MAX"),
    (write_buffer, "READ_AT_ONCE"),
]
