"""What an archive has, by its names: what can be restored, what is merged, and what is deleted."""

from kvstore.member.archive.chains import (
    BASE_EVERY_MS,
    MERGED_BYTES,
    MERGED_PIECES,
    SMALL_LOG_BYTES,
    Base,
    Chain,
    Piece,
    chain_name,
    chains,
    covered,
    expired,
    merged,
    needs_base,
    to_merge,
)


def piece(first, last, *, level=0, size=1):
    """Its revision is ten times its last index, and its time a hundred times."""
    return Piece(first, last, last * 10, last * 100, level, size)


def base(index, size=1):
    return Base(index, index * 10, index * 100, size)


def chain(*files, name="20261220T140310Z-c1"):
    (found,) = chains((f"{name}/{file.name}", file.size) for file in files)
    return found


def test_names_tell_what_there_is():
    assert chain_name(0xC1, 1_797_775_390.9) == "20261220T140310Z-c1"
    files = [piece(5, 9, level=1), piece(10, 12, size=7), base(4, size=3)]
    found = chain(*files)
    assert (found.pieces, found.bases, found.cluster_id) == (files[:2], files[2:], "c1")
    assert chains([("README", 1), ("20261220T140310Z-c1/x.log", 1), ("a/b/c.log", 2)])[0].files == []
    both = chains([("20270101T000000Z-1/x", 1), ("20261231T000000Z-2/x", 1)])
    assert [each.name[:4] for each in both] == ["2026", "2027"]


def test_pieces_that_overlap_forward_clients():
    needed = [piece(1, 5), piece(4, 9), piece(8, 12), piece(13, 13)]
    found = chain(*needed, piece(1, 3), piece(6, 7))
    assert found.after(0) == (needed, 13)
    assert found.after(5) == (needed[1:], 13)
    assert found.after(13) == ([], 13)
    assert found.after(20) == ([], 20)


def test_a_gap_ends_what_can_be_restored_until_the_next_base():
    found = chain(base(2), piece(2, 5), piece(6, 9), piece(12, 15), base(13), piece(16, 20), piece(25, 30))
    assert [(span.first_ms, span.last_ms, span.last_index) for span in found.spans()] == [
        (200, 900, 9),
        (1300, 2000, 20),
    ]
    assert found.last_index == 30


def test_neighbours_are_merged_level_by_level():
    pieces = [piece(at, at) for at in range(1, MERGED_PIECES)]
    assert to_merge(chain(*pieces)) == []
    pieces.append(piece(MERGED_PIECES, MERGED_PIECES + 5))
    group = to_merge(chain(*pieces, piece(MERGED_PIECES + 6, MERGED_PIECES + 6)))
    assert group == pieces
    whole = merged(group)
    assert (whole.first, whole.last, whole.level) == (1, MERGED_PIECES + 5, 1)
    assert whole.time_ms == pieces[-1].time_ms
    assert to_merge(chain(whole, *pieces)) == [], "it is there already"
    assert covered(chain(whole, *pieces)) == pieces
    assert covered(chain(piece(1, 5), piece(4, 8))) == []
    hours = [piece(at, at, level=2) for at in range(1, 2 * MERGED_PIECES)]
    assert to_merge(chain(*hours)) == []


def test_large_pieces_are_merged_no_further():
    half = MERGED_BYTES // 2
    pieces = [piece(1, 1, size=MERGED_BYTES), piece(2, 2, size=half), piece(3, 3, size=half), piece(4, 4)]
    assert to_merge(chain(*pieces)) == pieces[1:3]


def test_a_base_is_due_when_the_log_since_the_last_is_old_or_large():
    assert needs_base(Chain("new"), 0)
    young = chain(base(1), piece(2, 2))
    assert not needs_base(young, BASE_EVERY_MS)
    assert needs_base(young, BASE_EVERY_MS + 100)
    assert not needs_base(chain(base(1)), 2 * BASE_EVERY_MS), "nothing was written"
    assert needs_base(chain(base(1), piece(2, 2, size=SMALL_LOG_BYTES + 1)), 0)
    assert not needs_base(chain(base(1, 2 * SMALL_LOG_BYTES), piece(2, 2, size=SMALL_LOG_BYTES + 1)), 0)


def test_what_is_left_after_each_deletion_can_restore_the_whole_window():
    old = chain(base(1), piece(2, 9), name="20261201T000000Z-c1")
    files = [base(20), piece(21, 29), piece(25, 34), base(30), piece(35, 40), base(36), base(39)]
    new = chain(*files, name="20261202T000000Z-c1")
    assert expired([old, new], 1999) == [], "the old one has the newest base of that time"
    assert expired([old], 10**9) == [], "it is the only copy"
    assert expired([new], 1999) == []
    gone = expired([old, new], 3800)
    assert gone[:2] == [f"{old.name}/{each.name}" for each in (base(1), piece(2, 9))]
    assert gone[2:] == [
        f"{new.name}/{each.name}" for each in (base(20), base(30), piece(21, 29), piece(25, 34))
    ]
    left = {f"{each.name}/{file.name}": 1 for each in (old, new) for file in each.files}
    for path in gone:
        del left[path]
        reach = [span for each in chains(left.items()) for span in each.spans()]
        assert any(span.first_ms <= 3800 and span.last_ms >= 4000 for span in reach)
