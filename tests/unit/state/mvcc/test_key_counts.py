"""KeyCounts, which caches the number of keys between boundary keys (fences), counts ranges like a sorted list."""

from bisect import bisect_left

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from kvstore.member.state.mvcc.key_counts import KeyCounts
from tests.support.depth import scaled

KEY = st.binary(min_size=0, max_size=3)


class Model:
    """A sorted list of keys, and how many of them were visited."""

    def __init__(self):
        self.keys = []
        self.visited = 0

    def keys_in(self, start, end):
        low = bisect_left(self.keys, start)
        for key in self.keys[low : len(self.keys) if end is None else bisect_left(self.keys, end)]:
            self.visited += 1
            yield key

    def scan(self, start, end):
        """Yields (key, whether it exists). A deleted key follows each existing key."""
        for key in self.keys_in(start, end):
            yield key, True
            yield key + b"\0", False

    def count(self, start, end):
        return sum(start <= key and (end is None or key < end) for key in self.keys)


class Counting(RuleBasedStateMachine):
    """Random puts, deletes and counts: every count equals that of the model."""

    def __init__(self):
        super().__init__()
        self.model = Model()
        self.counts = KeyCounts(segment_keys=2, fences_max=12)

    @rule(key=KEY)
    def put(self, key):
        at = bisect_left(self.model.keys, key)
        if self.model.keys[at : at + 1] != [key]:
            self.model.keys.insert(at, key)
            self.counts.added(key)

    @rule(data=st.data())
    def delete(self, data):
        if self.model.keys:
            key = data.draw(st.sampled_from(self.model.keys))
            self.model.keys.remove(key)
            self.counts.removed([key])

    @rule(start=KEY, end=st.none() | KEY)
    def count(self, start, end):
        assert self.counts.count(start, end, self.model.scan) == self.model.count(start, end)

    @rule(start=KEY, end=st.none() | KEY, keys_max=st.integers(1, 9))
    def learn(self, start, end, keys_max):
        cursor = start
        while cursor is not None:
            self.model.visited = 0
            next_cursor = self.counts.learn(cursor, end, self.model.scan, keys_max)
            assert self.model.visited <= keys_max + 1
            assert next_cursor is None or next_cursor > cursor
            cursor = next_cursor

    @rule()
    def continue_with_a_copy(self):
        """Using a copy does not change the original."""
        original, before = self.counts, dict(self.counts._counts)
        self.counts = original.copy()
        self.count(b"", None)
        self.counts.added(b"")
        self.counts.removed([b""])
        assert original._counts == before


TestCounting = Counting.TestCase
TestCounting.settings = settings(max_examples=scaled(60), stateful_step_count=40)
