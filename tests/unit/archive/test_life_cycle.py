"""A short run of the life cycle model, and proof that the model notices seeded bugs."""

import pytest

from kvstore.backup import archive_replay, archive_time, point_in_time
from kvstore.member.archive import entries, format, lineage, maintenance, retention, store_ids
from kvstore.member.archive.repository import Repository
from tests.support.depth import scaled
from tests.unit.archive.life_cycle import run

REACH_LAG_0 = {*range(1, 25), 721, 7018}
"""Seeds in which a check finds a lag of 0 even before the archiver has repaired anything. In some other schedules,
every check follows a fault."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*range(1, scaled(24) + 1), 29, 637, 721, 7018, 7106, 7904}))
def test_every_restore_matches_the_model(seed):
    counts = run(seed)
    assert counts["checks with lag 0"] or (seed not in REACH_LAG_0 and counts["checks with lag above 0"])


# Each of these functions seeds one bug, using `patch` to replace an attribute of the product.


def restore_takes_the_newest_history(patch):
    patch(point_in_time, "choose", lambda catalog, **target: [*catalog.values()][-1])


def retention_deletes_other_stores(patch):
    def expired(catalog, identity, age_ms):
        return [entry.history for entry in catalog.values() if entry.identity.name != identity.name]

    patch(retention, "expired_ancestors", expired)


def election_entries_get_the_current_time(patch):
    time_of = entries._time_of
    patch(entries, "_time_of", lambda proposed_ms, seen: time_of(proposed_ms, seen) or seen.time_ms)


def time_after_the_end_gives_the_newest_state(patch):
    patch(archive_time, "resolved", lambda candidates: candidates[0].last if candidates else None)


def replay_stops_at_the_first_entry_of_a_revision(patch):
    apply = archive_replay.Replay.apply

    def apply_until(self, timed_entries, last, revision):
        for entry in timed_entries:
            self.has_stopped |= self.machine.revision == revision
            if not self.has_stopped:
                apply(self, [entry], last, revision)

    patch(archive_replay.Replay, "apply", apply_until)


def gaps_are_ignored(patch):
    patch(
        maintenance.Maintenance,
        "_needed",
        lambda self, written: self._history.without(self._bad_names).bases[-1:],
    )


def corruption_is_called_a_wrong_key(patch):
    def decrypt(*arguments, original=format._decrypt):
        try:
            return original(*arguments)
        except format.Corrupt:
            raise format.WrongKey([b"key"]) from None

    patch(format, "_decrypt", decrypt)


def encrypted_history_continues_in_plaintext(patch):
    def choose(repository, *arguments, original=lineage.choose, **options):
        try:
            return original(repository, *arguments, **options)
        except lineage.KeyRequired:
            return lineage.Choice()

    patch(lineage, "choose", choose)


def tokens_are_archived(patch):
    patch(entries, "with_commands", lambda entry, commands: entry)


def restore_lists_only_once(patch):
    patch(point_in_time._Recovery, "_rule_out", lambda self, bad: self.bad.update({bad.file.name: bad}))


def overlapping_segments_are_not_compared(patch):
    patch(Repository, "first_conflict", lambda *arguments: None)


def a_wrong_key_is_accepted(patch):
    patch(Repository, "has_key", lambda self, entry: bool(self.keys) or not entry.is_encrypted)


def a_store_id_selects_only_one_of_its_histories(patch):
    patch(store_ids, "_claims", lambda entry: [])


def the_store_id_changes_after_an_old_leader(patch):
    patch(
        store_ids,
        "_may_continue",
        lambda entry, earlier: earlier.age_ms <= entry.identity.parent.age_ms,
    )


@pytest.mark.deep
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "bug",
    [
        restore_takes_the_newest_history,
        retention_deletes_other_stores,
        election_entries_get_the_current_time,
        time_after_the_end_gives_the_newest_state,
        replay_stops_at_the_first_entry_of_a_revision,
        gaps_are_ignored,
        corruption_is_called_a_wrong_key,
        encrypted_history_continues_in_plaintext,
        tokens_are_archived,
        restore_lists_only_once,
        overlapping_segments_are_not_compared,
        a_wrong_key_is_accepted,
        a_store_id_selects_only_one_of_its_histories,
        the_store_id_changes_after_an_old_leader,
    ],
)
def test_the_model_notices_a_seeded_bug(bug, monkeypatch):
    bug(monkeypatch.setattr)
    with pytest.raises(AssertionError) as caught:
        for seed in range(1, 1001):
            run(seed)
    print(f"{bug.__name__}: seed {seed}: {str(caught.value)[:100]}")
