"""Describes this host's parts, and the cluster's members and hosts. Pure."""

from kvstore.pb.etcdserverpb_pb2 import KvstoreMemberBehind
from kvstore.up.decisions import ANNOUNCER, MEMBER
from kvstore.up.report.entries import Entry, Problem
from kvstore.up.report.facts import Facts, Part

LOG = "`docker logs kvstore`, `podman logs kvstore` or `journalctl -u kvstore-up`"


def part_entry(part: Part, facts: Facts) -> Entry:
    entry = Entry(part.name, part.state, f"restarts: {part.restarts}" if part.restarts else "")
    if part.name == ANNOUNCER and facts.announcer.warning:
        entry.warnings.append(facts.announcer.warning)
    if part.state != "ready":
        entry.problems.append(
            Problem(part.problem or f"the {part.name} is {part.state}; if this lasts, see {LOG}")
        )
    return entry


def cluster_problems(facts: Facts) -> list[str]:
    lagging = [member for member in facts.members_behind if not member.needs_snapshot]
    down = [
        f"the member at {endpoint} is down ({error}); start it, or remove it from the endpoints"
        for endpoint, error in facts.down_endpoints.items()
    ]
    return [*_alarm_problems(facts), *down, *map(_describe_lag, lagging)]


def cluster_warnings(facts: Facts) -> list[str]:
    return [
        *_hold_warnings(facts.held_count),
        *(f"the host {name} is absent; start it, or see `kvctl host list`" for name in facts.absent_hosts),
        *(_describe_lag(member) for member in facts.members_behind if member.needs_snapshot),
    ]


def _alarm_problems(facts: Facts) -> list[str]:
    if facts.has_problem(MEMBER):  # This host's member reports the alarm itself.
        return []
    return [
        f"the {kind} alarm blocks writes, so no instance can be announced; run `kvctl status` on a member host"
        for kind in sorted(facts.alarms)
    ]


def _describe_lag(member: KvstoreMemberBehind) -> str:
    text = f"the member {member.name or format(member.ID, 'x')} is {member.seconds} s behind the others"
    if member.needs_snapshot:
        return f"{text}, and is catching up from a snapshot"
    return f"{text}; check its disk, its CPU load and its network"


def _hold_warnings(count: int) -> list[str]:
    if not count:
        return []
    instances = "1 overdue instance" if count == 1 else f"{count} overdue instances"
    return [
        f"an expiry hold is keeping {instances} for up to --max-expiry-hold, because many hosts are silent or "
        "reconnecting; some instances that are shown as ready may be down"
    ]
