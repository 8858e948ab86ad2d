"""All mutants, by family."""

from tests.simulation.mutants import callers, configurations, elections, logs, reads, states


def _mutants_of(module):
    """Returns the mutants of a module, in the order of the file."""
    defined_here = [
        value for value in vars(module).values() if getattr(value, "__module__", "") == module.__name__
    ]
    return [value for value in defined_here if callable(value) and not value.__name__.startswith("_")]


FAMILIES = {
    "elections, terms, votes": _mutants_of(elections),
    "log, commit, replication": _mutants_of(logs),
    "reads": _mutants_of(reads),
    "membership, snapshots": _mutants_of(configurations),
    "applying, compaction, watches, leases": _mutants_of(states),
    "callers that skip a rule": _mutants_of(callers),
}
FOUND_BY_MEMBERS = frozenset(mutant.__name__ for mutant in _mutants_of(states))
"""Names of the mutants that schedules of whole members find (tests/simulation/member). tests/simulation/raft finds the
others."""

_BY_FILE = {
    "unit/raft/test_golden.py": {"lost_append_never_resent": "script[restart]"},
    "unit/raft/test_leader.py": {
        "loss_check_without_probe": "a_follower_gets_a_snapshot_if_all_that_was_sent_is_lost_and_compacted",
        "removed_before_it_is_committed": "a_node_whose_removal_is_not_committed_can_be_elected",
        "stale_acknowledgement_counted": "acknowledgements_of_an_older_term_do_not_count",
        "transfer_puts_off_the_check": "transfers_do_not_prolong_a_leader_without_a_quorum",
        "who_cannot_stand_never_forgets_its_leader": "a_learner_forgets_a_silent_leader",
    },
    "unit/raft/test_log.py": {
        "configuration_not_rolled_back": "a_truncated_configuration_is_not_in_force",
        "overwritten_entry_counted": "write_of_an_overwritten_entry_does_not_count",
        "snapshot_keeps_the_tail": "snapshot_replaces_the_whole_log",
    },
    "unit/raft/test_membership.py": {
        "elected_by_the_new_half": "majorities_of_consecutive_configurations_overlap"
    },
    "unit/raft/test_paper.py": {
        "read_before_own_commit": "6_4_new_leader_serves_no_read_before_its_first_commit"
    },
    "unit/replication/test_lease_manager.py": {
        "clock_begins_before_the_log_is_applied": "deadlines_start_when_the_whole_log_is_applied",
        "renewal_by_a_former_leader": "renewals_of_a_busy_client_share_read_indexes",
    },
    "unit/replication/test_recovery.py": {
        "log_kept_where_state_is_ahead": "a_state_ahead_of_the_log_replaces_it"
    },
    "unit/state/apply/test_apply.py": {
        "stale_expiry_obeyed": "an_expiry_applies_only_in_the_term_that_proposed_it"
    },
    "unit/state/apply/test_deletions.py": {
        "synced_during_a_large_deletion": "a_watcher_is_synced_exactly_when_it_has_the_events_of_a_large_deletion"
    },
    "unit/state/test_watch_costs.py": {
        "revision_torn_apart": "a_range_that_grows_while_it_is_read_continues_with_a_pass_over_all_keys"
    },
    "unit/state/test_watch_hub.py": {
        "pass_overtaken_by_one_revision": "a_compaction_during_a_catch_up_cancels_the_watcher_or_loses_no_event"
    },
    "unit/shared/test_quorum.py": {
        "restart_without_a_quorum_check": "new_settings_restart_only_a_spare_member"
    },
    "integration/kvctl/test_system_keys.py": {
        "system_keys_followed": "a_migration_follows_system_keys_only_with_the_flag"
    },
    "integration/routing/visitors/test_listed_routes.py": {
        "retry_ignores_the_route": "a_retry_reaches_only_an_instance_that_lists_the_route",
        "session_ignores_the_route": "a_session_applies_only_to_the_routes_of_its_instance",
    },
    "unit/state/test_lessor.py": {
        "expired_lease_revived": "expired_lease_cannot_be_renewed",
        "renewal_with_its_mark_in_the_log": "next_leader_continues_at_the_checkpoint",
    },
    "unit/wal/test_writer.py": {
        "small_frame_reported_before_it_is_written": "small_frame_is_written_directly_if_nothing_is_queued"
    },
}
FOUND_BY_TESTS = {
    name: f"tests/{file}::test_{test}" for file, tests in _BY_FILE.items() for name, test in tests.items()
}
"""Maps each mutant that few schedules would trigger to the test that must detect it."""

ALL = [mutant for family in FAMILIES.values() for mutant in family]
