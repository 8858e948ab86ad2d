"""Keeps a slow instance in service unless another instance can take its requests.

An instance first stores that it is slow, and only then looks for a replacement that is not slow. Of instances that
become slow together, even on different hosts, at least one therefore stays.
"""

from __future__ import annotations

from dataclasses import replace

from kvstore.client import Client, ClientError
from kvstore.services.readiness.checks.probe import SLOW, Answer
from kvstore.services.readiness.stored import load
from kvstore.shared.instance import Instance, prefix


async def excuse_slowness(client: Client, instance: Instance, answer: Answer) -> Answer:
    """Turns the answer of a check that timed out into a success, unless the instance has a replacement."""
    try:
        stored = dict(iter((await load(client, prefix(instance.service)))[0]))
    except ClientError:
        stored = {}
    own = stored.pop(instance.key, None)
    if (own is None or not _is_prompt(own)) and any(map(_is_prompt, stored.values())):
        return answer
    return replace(answer, ok=True, reason="", note=f"{answer.reason}; the instance stays in service")


def _is_prompt(instance: Instance) -> bool:
    return instance.is_ready and instance.weight > 0 and instance.answer != SLOW
