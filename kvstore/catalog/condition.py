"""Ranks ready instances by how well they respond to their checks. Pure."""

from enum import IntEnum

from kvstore.catalog.instance import Instance


class Condition(IntEnum):
    """How well a ready instance responds, from worst to best. An instance yields its traffic to a better one."""

    SLOW = 0
    RATE_LIMITED = 1
    FLAPPING = 2
    HEALTHY = 3


STORED_ANSWERS = {
    Condition.SLOW: "the check timed out",
    Condition.RATE_LIMITED: "the check is rate-limited",
    Condition.FLAPPING: "the check is flapping",
}
"""The `answer` of a ready instance that is not healthy. These texts are part of the stored format, because announcers
of other releases compare them. The console has a copy, IMPAIRMENTS in member/console/files/services.js."""
_CONDITIONS = {answer: condition for condition, answer in STORED_ANSWERS.items()}


def condition_of(instance: Instance) -> Condition:
    """Returns the condition that a ready instance has reported."""
    return _CONDITIONS.get(instance.answer, Condition.HEALTHY)
