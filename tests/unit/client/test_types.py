"""The types that a program can import, and the match between the synchronous and asynchronous classes."""

import inspect
import typing

from kvstore import client
from kvstore.client import sync


def named(annotation):
    """The classes in an annotation."""
    if inspect.isclass(annotation):
        yield annotation
    for part in typing.get_args(annotation):
        yield from named(part)


def test_types_of_the_clients_results_can_be_imported():
    missing, waiting, seen = set(), [client.Client], set()
    while waiting:
        owner = waiting.pop()
        seen.add(owner)
        members = [value for name, value in inspect.getmembers(owner, callable) if not name.startswith("_")]
        hints = [typing.get_type_hints(each).get("return") for each in members if inspect.isfunction(each)]
        hints += typing.get_type_hints(owner).values()
        for found in {each for hint in hints for each in named(hint)} - seen:
            if found.__module__.startswith("kvstore.client"):
                waiting.append(found)
                if getattr(client, found.__name__, None) is not found:
                    missing.add(found)
    assert not missing
    assert {client.View, client.Change, client.Lock, client.Leader, client.Permission} < seen


def test_synchronous_classes_have_all_that_the_asynchronous_ones_have():
    mirrored = [
        each for _, each in inspect.getmembers(sync, inspect.isclass) if each.__module__ == sync.__name__
    ]
    assert len(mirrored) == 17
    for each in mirrored:
        public = {name for name in dir(getattr(client, each.__name__)) if not name.startswith("_")}
        assert public <= set(dir(each)), each
