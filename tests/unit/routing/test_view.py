"""A router's view of the instances, tested step by step with explicit times and revisions."""

import pytest

from kvstore.services.routing.view import View
from kvstore.shared.instance import Instance, State, drain_key, drain_value, encode
from kvstore.shared.instance_table import Item


def put(name, state=State.READY):
    instance = Instance(service="web", id=name, address="127.0.0.1:80", state=state)
    return Item(instance.key, encode(instance))


def gone(name):
    return Item(put(name).key, None)


def drain(name):
    return Item(drain_key(put(name).key), drain_value(0))


def listed(revision, now, *items):
    return lambda view: view.load(items, revision, now)


def applied(revision, now, *items):
    return lambda view: view.apply(items, revision, now)


def hinted(revision, now, item):
    return lambda view: view.add_hint(item, revision, now)


def refused(name):
    return lambda view: view.remove_hint(put(name).key)


def expired(now):
    return lambda view: view.expire(now)


def describe(view):
    """Describes the view: the served instances (draining ones in parentheses), and the time of the next expiry."""
    names = [instance.id if instance.is_ready else f"({instance.id})" for instance in view.serving()]
    return " ".join([*names, *([f"until {view.next_deadline:g}"] if view.next_deadline else [])])


BROKEN = Item(put("a").key, b"{")
# name: (instances listed at revision 5, (step, expected description after the step), ...)
CASES = {
    "events after a list": (
        "ba",
        (applied(7, 1, put("c"), gone("a"), put("d", State.DRAINING), put("e", State.STARTING)), "b c (d)"),
    ),
    "a repeated batch is ignored": ("a", (applied(5, 1, gone("a")), "a")),
    "a new list replaces the instances": ("abc", (listed(2, 1, put("b"), put("d")), "b d")),
    "an invalid value removes the instance": (
        "ab",
        (applied(6, 1, BROKEN), "b"),
        (applied(7, 2, put("a")), "a b"),
    ),
    "the last instance is removed after the others": (
        "abc",
        (applied(6, 1, gone("a"), gone("b")), "c"),
        (applied(7, 1, gone("c")), ""),
    ),
    "instances that all vanish together are kept": (
        "ab",
        (applied(6, 1, gone("a"), gone("b")), "a b until 11"),
        (expired(10.9), "a b until 11"),
        (expired(11), ""),
    ),
    "a kept instance returns and is removed again": (
        "abc",
        (applied(6, 1, gone("a"), gone("b"), gone("c")), "a b c until 11"),
        (applied(7, 2, put("b")), "a b c until 11"),
        (applied(8, 3, gone("b")), "a c until 11"),
    ),
    "instances that are missing from a list after a lost watch are kept": (
        "ab",
        (listed(90, 1), "a b until 11"),
        (listed(95, 2, put("c")), "a b c until 11"),
    ),
    "instances that report being unready are not kept": (
        "ab",
        (applied(6, 1, put("a", State.DRAINING), put("b", State.FAILED)), "(a)"),
    ),
    "all are drained": ("ab", (applied(6, 1, drain("a"), drain("b")), "(a) (b)")),
    "hints without an event expire": (
        "ab",
        (hinted(5, 1, put("c")), "a b c until 2"),
        (hinted(5, 1.5, gone("a")), "b c until 2"),
        (expired(2), "b until 2.5"),
        (expired(2.5), "a b"),
    ),
    "the store rejects a hinted change": (
        "a",
        (hinted(5, 1, put("b")), "a b until 2"),
        (refused("b"), "a"),
    ),
    "a hint that arrives after its events is ignored": (
        "a",
        (applied(6, 1, put("b")), "a b"),
        (applied(7, 1.1, gone("b")), "a"),
        (hinted(5, 1.2, put("b")), "a"),
    ),
    "an event from before a hint does not end the hint": (
        "a",
        (hinted(7, 1, put("b")), "a b until 2"),
        (applied(7, 1.1, put("b", State.STARTING)), "a b until 2"),
    ),
    "only a later list ends a hint": (
        "a",
        (hinted(6, 1, put("b")), "a b until 2"),
        (listed(6, 1.1, put("a")), "a b until 2"),
        (listed(7, 1.2, put("a")), "a"),
    ),
    "a hinted instance is drained": (
        "a",
        (applied(6, 1, drain("b")), "a"),
        (hinted(6, 1.1, put("b")), "a (b) until 2.1"),
    ),
    "instances that withdrew themselves are not kept": (
        "ab",
        (hinted(5, 1, gone("a")), "b until 2"),
        (hinted(5, 1, gone("b")), "until 2"),
        (applied(6, 1.1, gone("a"), gone("b")), ""),
    ),
    "an invalid hint is ignored": ("a", (hinted(5, 1, BROKEN), "a")),
}


@pytest.mark.parametrize(("names", "steps"), [(names, steps) for names, *steps in CASES.values()], ids=CASES)
def test_instances_after_each_step(names, steps):
    view = View()
    view.load(map(put, names), 5, 0)
    for step, expected in steps:
        step(view)
        assert describe(view) == expected


def test_keep_empty_can_be_disabled():
    view = View(keep_s=0)
    view.load([put("a"), put("b")], 5, 0)
    view.apply([gone("a"), gone("b")], 6, 1)
    assert describe(view) == ""
