"""Parses the labels that configure how a container is announced. Pure.

    kvstore.service   name of the service; containers without this label are not announced
    kvstore.port      port inside the container; optional if the container exposes exactly one port
    kvstore.network   network in which proxies reach the container, instead of a published port
    kvstore.id        name of the instance in the service; by default HOST:CONTAINER
    kvstore.protocol, kvstore.weight, kvstore.zone, kvstore.tags (separated by commas)
    kvstore.check     a check besides the engine's health check: tcp, /PATH, http://…, grpc…; not cmd, file, notify

Any other label that begins with "kvstore." has no effect, and is logged.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import NamedTuple

from kvstore.shared.instance import DEFAULT_WEIGHT, MAX_WEIGHT, Instance, InvalidInstance, check_name

PREFIX = "kvstore."
SERVICE = PREFIX + "service"
NAMES = tuple(
    PREFIX + name
    for name in "service port network id protocol weight zone tags check".split()  # as above
)
LOCAL_CHECKS = ("cmd", "file", "notify")  # these would run on kvctl's host, not in the container


class InvalidLabel(ValueError):
    """A label has an invalid value or is missing. The message names the label and the reason."""


class Labels(NamedTuple):
    """The parsed labels of a container. A missing text label is ""."""

    instance: Instance  # without an address, and perhaps without an id
    port: int = 0  # 0: the label is missing
    network: str = ""
    check: str = ""


def read_labels(labels: Mapping[str, str]) -> Labels:
    """Parses a container's labels. Raises InvalidLabel."""
    values = {name: labels[name].strip() for name in NAMES if name in labels}

    def text(name: str, default: str = "") -> str:
        return values.get(PREFIX + name, default)

    try:
        check_name(SERVICE, text("service"))
    except InvalidInstance as error:
        raise InvalidLabel(str(error)) from None
    check = text("check")
    if check.partition(":")[0] in LOCAL_CHECKS:
        raise InvalidLabel(
            f"{PREFIX}check: {check!r} would run outside the container; use a HEALTHCHECK in the image instead"
        )
    instance = Instance(
        service=text("service"),
        id=text("id"),
        address="",
        protocol=text("protocol", "http"),
        weight=_number(values, "weight", 0, MAX_WEIGHT, DEFAULT_WEIGHT),
        zone=text("zone"),
        tags=tuple(tag.strip() for tag in text("tags").split(",") if tag.strip()),
    )
    port = _number(values, "port", 1, 65535, 0)
    return Labels(instance, port, text("network"), "" if check == "none" else check)


def unknown_label_lines(labels: Mapping[str, str]) -> list[str]:
    """A log line for each unknown label that begins with "kvstore."."""
    lines = []
    for name in sorted(labels):
        if name.startswith(PREFIX) and name not in NAMES:
            words = [each.removeprefix(PREFIX) for each in NAMES]
            near = difflib.get_close_matches(name.removeprefix(PREFIX), words, 1)
            lines.append(
                f"label {name} has no effect" + (f"; did you mean {PREFIX}{near[0]}?" if near else "")
            )
    return lines


def _number(labels: Mapping[str, str], name: str, least: int, most: int, default: int) -> int:
    text = labels.get(PREFIX + name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and len(text) < 11 and least <= int(text) <= most):
        raise InvalidLabel(f"{PREFIX}{name}: {text!r} is not a number from {least} to {most}")
    return int(text)
