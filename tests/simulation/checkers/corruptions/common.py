"""Shared functions that choose which part of a history to corrupt."""

import copy
from dataclasses import fields, replace


class NothingToCorrupt(Exception):
    """The history contains nothing that this corruption can change."""


def corrupted(corruption, random, history):
    """Returns a copy of the history that the corruption has changed. Raises NothingToCorrupt."""
    lists = {each.name: getattr(history, each.name) for each in fields(history)}
    result = replace(history, **{name: list(each) for name, each in lists.items() if isinstance(each, list)})
    corruption(random, result)
    return result


def pick(random, options):
    if not options:
        raise NothingToCorrupt
    return random.choice(options)


def _replace_with_copy(items, index):
    """Replaces an element with a deep copy and returns the copy, so that the original history is not modified."""
    items[index] = copy.deepcopy(items[index])
    return items[index]


def pick_operation(random, history, request, wanted=lambda operation: True):
    """Returns a successful operation with this type of request. The caller may modify it."""
    candidates = [
        index
        for index, each in enumerate(history.operations)
        if each.succeeded and isinstance(each.request, request) and wanted(each)
    ]
    return _replace_with_copy(history.operations, pick(random, candidates))


def pick_response(random, history, wanted):
    """Returns a watch and the index of a response for which wanted(watch, index) is true. The caller may modify the
    watch."""
    candidates = [
        (index, number)
        for index, watch in enumerate(history.watches)
        for number in range(len(watch.responses))
        if wanted(watch, number)
    ]
    index, number = pick(random, candidates)
    return _replace_with_copy(history.watches, index), number


def pick_event(random, history, fits=lambda event: True):
    """Returns a watch event for which fits(event) is true. The caller may modify it."""

    def fitting(watch, number):
        return [event for event in watch.responses[number].response.events if fits(event)]

    return random.choice(fitting(*pick_response(random, history, fitting)))


def change_field(random, message):
    """Changes a random field of the message or of a nested message."""
    owner, name = pick(random, list(_fields(message)))
    value = getattr(owner, name)
    setattr(
        owner,
        name,
        not value if isinstance(value, bool) else value + (b"?" if isinstance(value, bytes) else 1),
    )


def _fields(message):
    """Yields (message, field name) for every scalar field, including those of nested messages."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is None:
            if not field.is_repeated:
                yield message, field.name
        elif field.is_repeated or message.HasField(field.name):
            for inner in value if field.is_repeated else [value]:
                yield from _fields(inner)
