"""The checkers call a write lost only if they have seen its revision, and the log continues through a migration."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvstore.client.errors import StoreReplaced
from kvstore.guarantees.all_checkers import find_violations
from kvstore.guarantees.recording import RevisionLog
from tests.unit.guarantees.recordings import A, put_at, two_puts


@pytest.mark.parametrize(
    ("revision", "log_ends_at", "expected"),
    [(3, 2, set()), (3, 3, {"lost"}), (3, None, {"lost"}), (2, 1, {"lost"})],
    ids=["not seen", "seen", "complete log", "reused revision"],
)
async def test_a_write_that_the_log_lacks(revision, log_ends_at, expected):
    history = (await two_puts(put_at(revision))).history(A, shared=True)
    violations = find_violations(replace(history, log_ends_at=log_ends_at), Counter())
    assert {violation.name for violation in violations} == expected


def replaced_after_revision_5(new_revision):
    """Returns a client whose watches deliver four revisions each."""

    async def watch(key, *, prefix, start_revision):
        yield SimpleNamespace(events=[], revision=start_revision + 3)
        if start_revision == 2:
            raise StoreReplaced(compact_revision=new_revision)

    return SimpleNamespace(watch=watch)


async def test_the_log_continues_in_a_store_that_has_kept_the_revisions():
    log = RevisionLog()
    await log.follow(replaced_after_revision_5(5))
    assert log.last == 9


async def test_the_log_ends_if_the_store_goes_back():
    with pytest.raises(StoreReplaced):
        await RevisionLog().follow(replaced_after_revision_5(4))
