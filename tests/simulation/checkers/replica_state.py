"""The replicated state of a member in a form that can be compared: members that applied the same entries must have
the same state (kvstore/member/state/DESIGN.md, invariant 6).

Three things may differ between members, and are omitted: how much of the compacted history has been removed, the
links inside records, and the data format. Only the newest entries of the audit log are compared, because each member
divides that log into different segments.
"""

import hashlib
from itertools import islice

from kvstore.member.state.encoding.checksums import CHECK_SIZE
from kvstore.member.state.encoding.large_records import whole_entries
from kvstore.member.state.encoding.records import (
    ALARMS,
    BODIES,
    CHANGES,
    CHECKS,
    FLAGS_AT,
    HISTORY,
    KEYS,
    LEASE_KEYS,
    LEASES,
    MEMBERS,
    META,
    QUOTAS,
    TABLES,
    bound,
)
from kvstore.member.state.storage.process import open_tables
from kvstore.member.state.storage.tables import BATCHES_PREFIX, CONF_KEY, FENCE_PREFIX, REMOVED_PREFIX
from tests.unit.state.harness import newest_entries, scan

CHANGES_COMPARED = 20
StateRecords = list[tuple[str, bytes]]
"""(description, content) of every record, in a fixed order."""


def memory_state(machine):
    """Returns the state from which a member serves requests, both in memory and in the database. For each key, it
    includes the version that was current at the last compaction, and all later versions."""
    records = [
        ("applied", b"%d@%d" % (machine.applied_index, machine.applied_term)),
        ("revision", b"%d %d" % (machine.revision, machine.compact_revision)),
        ("conf", machine.cluster.conf),
    ]
    keyspace, compact_revision = machine.keyspace, machine.compact_revision
    for key, record in scan(keyspace, b"", None, max(compact_revision, 1)):
        records.append(("base " + repr(key), bytes(record[:12]) + bytes(record[FLAGS_AT:])))
    for record in keyspace.history(compact_revision + 1):
        records.append(("version", record[:12] + record[FLAGS_AT:]))
    lessor = machine.lessor
    for lease_id in lessor.leases():
        lease = lessor.get(lease_id)
        name = f"lease {lease_id:x} {lease.ttl_ms} {lease.remaining_ms} {lease.grant_index}"
        records.append((name, b"\0".join(lessor.keys(lease_id))))
    for member_id in sorted(machine.cluster.members):
        record = machine.cluster.members[member_id].SerializeToString(deterministic=True)
        records.append((f"member {member_id:x}", record))
    records.append(("removed", repr(sorted(machine.cluster.removed)).encode()))
    records.append(("alarms", repr([(each.alarm, each.memberID) for each in machine.alarms]).encode()))
    for quota in machine.quotas.all():
        record = quota.record().SerializeToString(deterministic=True)
        records.append((f"quota {quota.prefix!r}", record))
    for change in islice(_changes(machine), CHANGES_COMPARED):
        records.append((f"change {change[:5]}", change.author.SerializeToString(deterministic=True)))
    records.append(("batches", repr(sorted(machine._batches.items())).encode()))
    return records


def _changes(machine):
    position = bound(machine.revision)
    while (segment := machine.storage.change_log.below(position)) is not None:
        yield from segment.changes((b"", None))
        position = segment.first


def database_state(machine):
    """Returns all records of the database. They are comparable only between members that have flushed everything, and
    have removed everything that was compacted."""
    env = machine.storage.reader.env
    records, tables = [], open_tables(env, create=False)
    with env.begin() as transaction:
        for number, name in enumerate(TABLES[:BODIES]):
            entries = (
                newest_entries(transaction, tables)
                if number == KEYS
                else whole_entries(transaction, tables, number)
            )
            for key, value in entries:
                line = _comparable_record(number, key, value)
                if line is not None:
                    records.append((name.decode(), line))
    return records


def _comparable_record(table, key, value):
    if table == HISTORY:
        return key + value[FLAGS_AT - 12 :]
    if table == KEYS:
        return key + value[:12] + value[FLAGS_AT:-CHECK_SIZE]
    if table == META:
        kept = (BATCHES_PREFIX, FENCE_PREFIX, REMOVED_PREFIX, CONF_KEY)
        return key + value if key.startswith(kept) else None
    if table in (CHANGES, CHECKS):
        return None
    assert table in (LEASES, LEASE_KEYS, MEMBERS, ALARMS, QUOTAS) or not value, (
        "unexpected record in an unused table"
    )
    return key + value


def digest(records):
    value = hashlib.sha256()
    for name, content in records:
        value.update(b"%d %d " % (len(name), len(content)))
        value.update(name.encode())
        value.update(content)
    return value.digest()


def differences(one, other):
    """Yields up to three records of each side that the other does not have."""
    for label, left, right in (("only here", one, other), ("only there", other, one)):
        known = set(right)
        for name, content in [line for line in left if line not in known][:3]:
            yield f"{label}: {name} {content[:100]!r}"
