"""Tests writing and reading files in bbolt's format, and the detection of corruption."""

import io
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.etcd_db.pages import HEADER, META_BYTES, PAGE_BYTES, BadDatabase, decode_meta
from kvstore.etcd_db.reader import Database
from kvstore.etcd_db.status import may_replace, status
from kvstore.etcd_db.writer import Layout, write_database
from tests.support.depth import scaled

keys = st.one_of(st.binary(min_size=1, max_size=24), st.binary(min_size=900, max_size=1200))
values = st.one_of(st.binary(max_size=40), st.integers(0, 9000).map(lambda size: b"v" * size))
maps = st.dictionaries(keys, values, max_size=60)
trees = st.dictionaries(
    keys, st.one_of(values, maps, st.dictionaries(keys, st.one_of(values, maps), max_size=5)), max_size=20
)


def items(tree):
    """Converts nested dictionaries to the sorted pairs that write_database() takes."""
    return [(key, value if isinstance(value, bytes) else items(value)) for key, value in sorted(tree.items())]


def tree(bucket):
    """Reads a bucket into nested dictionaries, and asserts that its keys are sorted."""
    contents = {}
    for key, element in bucket:
        contents[key] = element if isinstance(element, bytes) else tree(element)
    assert list(contents) == sorted(contents)
    return contents


def write_file(path, content):
    with path.open("wb") as file:
        assert write_database(file, content) == file.tell()
    return path


def read(path):
    with Database(str(path)) as database:
        database.begin_verify()
        contents = tree(database.root)
        database.end_verify()
        assert database.size == path.stat().st_size
        return contents


@settings(max_examples=scaled(40))
@given(expected=trees)
def test_any_tree_round_trip(tmp_path, expected):
    """Trees have nested buckets, inline or not, and values that span many pages. Every page is used exactly once."""
    assert read(write_file(tmp_path / "x.db", items(expected))) == expected


@pytest.mark.parametrize(
    ("count", "size"), [(0, 0), (1, 9), (100, 9), (101, 9), (12_100, 5), (24_300, 5), (43, 70_000)]
)
def test_layout_is_known_before_the_largest_bucket_is_read(tmp_path, count, size):
    """A run is a list of consecutive keys with their values, and becomes one leaf with the declared number of pages.
    Some counts need one or two levels of branch pages, or leave a single child for the last branch. Only small
    buckets are inline.
    """
    expected = {b"%017d" % number: b"%d" % number + b"v" * size for number in range(count)}
    names = list(expected)
    runs = [
        names[start : start + 100 if size < 9 else start + 3]
        for start in range(0, max(count, 1), 100 if size < 9 else 3)
    ]
    sizes = [40 + sum(16 + 18 + len(expected[name]) for name in run) for run in runs]
    other_buckets = {b"a": {b"k": b"v"}, b"z": {b"%05d" % number: b"v" * 30 for number in range(3000)}}
    layout = Layout([(name, items(content)) for name, content in other_buckets.items()], b"key", sizes, 18)
    path = tmp_path / "x.db"
    with path.open("wb") as file:
        layout.write(
            lambda parts, size: file.write(b"".join(parts)),
            ((run, [expected[name] for name in run]) for run in runs),
        )
    assert path.stat().st_size == layout.size
    assert read(path) == {**other_buckets, b"key": expected}


def test_runs_that_differ_from_the_declared_sizes_are_rejected():
    for sizes, runs in (
        ([50], [([b"k"], [bytes(PAGE_BYTES)])]),
        ([50, 50], [([b"k"], [b""])]),
        ([50], [([b"a"], [b""]), ([b"b"], [b""])]),
    ):
        with pytest.raises(ValueError, match=r"fit|argument"):
            Layout([], b"key", sizes, 18).write(lambda parts, size: None, runs)


def test_every_branch_has_two_children(tmp_path):
    """bbolt expects at least two children. Long keys make pages with few elements."""
    rng = random.Random(1)
    for count in range(2, 40):
        expected = sorted({rng.randbytes(rng.choice([20, 1500, 4000])): b"" for _ in range(count)}.items())
        path = write_file(tmp_path / "x.db", [(b"key", expected)])
        assert read(path) == {b"key": dict(expected)}
        data = path.read_bytes()
        offset = 0
        while offset < len(data):
            _, kind, elements, overflow = HEADER.unpack_from(data, offset)
            assert kind != 1 or elements >= 2  # 1 marks a branch page
            offset += PAGE_BYTES * (1 + overflow)


@pytest.mark.parametrize("wrong", [[b"b", b"a"], [b"a", b"a"], [b""], [b"k" * 40_000]])
def test_unordered_and_too_long_keys_are_refused(wrong):
    with pytest.raises(ValueError, match="key "):
        write_database(io.BytesIO(), [(b"key", [(key, b"") for key in wrong])])
    for runs in ([(wrong, [b""] * len(wrong))], [([key], [b""]) for key in wrong]):
        with pytest.raises(ValueError, match="key"):
            Layout([], b"key", [PAGE_BYTES * 20] * len(runs), 18).write(lambda parts, size: None, runs)


def test_the_newest_valid_meta_page_is_used(tmp_path):
    path = write_file(tmp_path / "x.db", [(b"key", [(b"a", b"1")])])
    data = bytearray(path.read_bytes())
    first = decode_meta(bytes(data[:META_BYTES]))
    assert first.transaction == 2
    data[META_BYTES - 1] ^= 1
    path.write_bytes(data)
    assert read(path) == {b"key": {b"a": b"1"}}
    with Database(str(path)) as database:
        assert database.meta.transaction == 1
    data[PAGE_BYTES + META_BYTES - 1] ^= 1
    path.write_bytes(data)
    with pytest.raises(BadDatabase, match="not a bbolt database"):
        Database(str(path))


def test_cycle_of_pages_is_detected(tmp_path):
    """The root branch refers to its first child twice, so the keys do not ascend."""
    path = write_file(tmp_path / "x.db", [(b"key", [(b"%05d" % number, b"v" * 50) for number in range(500)])])
    data = bytearray(path.read_bytes())
    branch = next(
        offset for offset in range(0, len(data), PAGE_BYTES) if HEADER.unpack_from(data, offset)[1] == 1
    )
    # The page header and each element take 16 bytes. The last 8 bytes of an element are its child's page ID.
    data[branch + 16 + 16 + 8 : branch + 16 + 32] = data[branch + 16 + 8 : branch + 16 + 16]
    path.write_bytes(data)
    with Database(str(path)) as database:
        bucket = database.bucket(b"key")
        with pytest.raises(BadDatabase, match="do not ascend"):
            tree(bucket)
    with pytest.raises(BadDatabase, match="something else too"):
        status(str(path))


def test_snapshot_does_not_overwrite_other_files(tmp_path):
    path = tmp_path / "x"
    assert may_replace(str(path))
    path.touch()
    assert may_replace(str(path))
    with path.open("wb") as file:
        write_database(file, [(b"key", [])])
    assert may_replace(str(path))
    path.write_text("somebody's notes")
    assert not may_replace(str(path))
    assert not may_replace(str(tmp_path))
