"""Mutants in which one call site skips a rule that is itself correct. Each docstring starts with the bug's row in the
catalogue of bugs (FOUND.md), or with a dash if the catalogue has no such bug."""

from kvstore.member.state.watch.history_pass import HistoryPass
from kvstore.member.state.watch.live import LiveEvents
from kvstore.migration.live import Migration
from kvstore.services.proxy.service import ServiceProxy
from kvstore.up.agent.member_duties import MemberDuties
from tests.simulation.mutants.patches import describe, edited

pass_overtaken_by_one_revision = edited(HistoryPass.step, ".compact_revision", ".compact_revision - 1")
"""44: a watch skips events if a compaction overtakes it by one revision while it catches up."""
synced_during_a_large_deletion = edited(LiveEvents.may_have_events_for, "watcher.group is not None", "False")
"""45: a watcher counts as synced before it has the events of a large deletion."""
restart_without_a_quorum_check = edited(MemberDuties._follow_archive, "[self._member_id]", "[]")
"""-: a member restarts for new settings although the quorum needs it."""
system_keys_followed = edited(Migration._apply, " if not self._skips(event.kv.key)", "")
"""-: `migrate --follow` copies changes of system keys."""
retry_ignores_the_route = edited(ServiceProxy._pick, "audience(route)", "audience(None if tried else route)")
"""-: a retry reaches an instance that does not list the route."""
session_ignores_the_route = edited(ServiceProxy._pick, "rotation.usable", "self.balancer.rotation.usable")
"""-: a session reaches an instance that does not list the route."""

describe(__name__)
