"""The index finds the watchers of a key while many range watchers are added and removed."""

from random import Random

import pytest

from kvstore.member.state.watch import range_map
from kvstore.member.state.watch.index import WatchIndex
from kvstore.member.state.watch.watcher import Watcher


@pytest.mark.parametrize("seed", range(5))
def test_the_index_agrees_with_a_linear_search(monkeypatch, seed):
    monkeypatch.setattr(range_map, "BLOCK", 2)
    random, index, watchers = Random(seed), WatchIndex(), []
    keys = [b"%02d" % number for number in range(20)]
    for step in range(600):
        if watchers and random.random() < (0.3 if step < 300 else 0.8):
            index.remove(watchers.pop(random.randrange(len(watchers))))
        else:
            start, end = sorted(random.sample(keys, 2))
            watchers.append(
                Watcher(start, random.choice((end, end, end, b"\0")), 1, False, False, False, None)
            )
            index.add(watchers[-1])
        key = random.choice(keys)
        actual = [watcher for group in index.groups_of(key) for watcher in group.watchers]
        expected = [
            watcher
            for watcher in watchers
            if watcher.key <= key and (watcher.range_end == b"\0" or key < watcher.range_end)
        ]
        assert sorted(actual, key=id) == sorted(expected, key=id)
