"""Formats Raft messages for a trace."""

from dataclasses import fields

from raft import AppendEntries


def describe(message):
    """Returns, for example, n2@4 -> n3 AppendEntries base=9@4 [10@4] commit=9. 10@4 is index 10, term 4."""
    head = f"n{message.sender}@{message.term} -> n{message.to} {type(message).__name__}"
    if isinstance(message, AppendEntries):
        entries = " ".join(str(entry) for entry in message.entries)
        return f"{head} base={message.prev_index}@{message.prev_term} [{entries}] commit={message.commit}"
    values = [
        f"{each.name}={getattr(message, each.name)}"
        for each in fields(message)
        if each.name not in ("sender", "to", "term")
    ]
    return " ".join([head, *values])
