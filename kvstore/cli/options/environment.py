"""Builds the settings from environment variables and from the values of the common flags."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from kvstore.cli.command_line import DURATIONS, NAMES, SIZES, SWITCHES
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options.settings import Settings, split_endpoints
from kvstore.cli.text import parse_bool, parse_duration_s, parse_int
from kvstore.client.rpc.sources import ENDPOINTS_FILE_VARIABLE, EndpointsFile, followed


def with_flags(settings: Settings, given: Mapping[str, Any]) -> Settings:
    """Returns the settings with the values of common flags, by parameter name. None and () stand for no value."""
    changes: dict[str, Any] = {name: value for name, value in given.items() if value not in (None, ())}
    sources = {**settings.sources, **{name: "--" + name.replace("_", "-") for name in changes}}
    if "endpoints" in changes:
        changes["endpoints"] = split_endpoints(",".join(changes["endpoints"]))
    for name in DURATIONS:
        if name in changes:
            changes[name + "_s"] = changes.pop(name)
    return replace(settings, sources=sources, **changes)


def from_environment(environment: Mapping[str, str]) -> Settings:
    """Returns the settings from environment variables alone. Variables that name no setting are ignored, such as
    "ETCDCTL_API", which scripts set for etcdctl. Raises CommandFailed for an invalid value."""
    changes: dict[str, Any] = {"sources": {}}
    for name in NAMES:
        variables = (f"KVCTL_{name.upper()}", f"ETCDCTL_{name.upper()}")
        if variable := next(filter(environment.get, variables), None):
            changes["sources"][name] = variable
            try:
                changes[name + "_s" * (name in DURATIONS)] = _parse(name, environment[variable])
            except ValueError as error:
                raise CommandFailed(f"{variable}: {error}") from None
    if path := environment.get(ENDPOINTS_FILE_VARIABLE):
        file = EndpointsFile(path)
        try:
            changes["endpoints"] = split_endpoints(file.read()["endpoints"])
        except (OSError, ValueError) as error:
            if "endpoints" not in changes:
                raise CommandFailed(f"cannot read the endpoints in {path}: {error}") from None
        changes["endpoints"] = followed(changes["endpoints"], file)
        changes["sources"].setdefault("endpoints", ENDPOINTS_FILE_VARIABLE)
    return Settings(**changes)


def _parse(name: str, text: str) -> object:
    """Returns the value of a setting's environment variable. Raises ValueError."""
    if name in DURATIONS:
        return parse_duration_s(text)
    if name in SIZES:
        return max(parse_int(text), 0)
    if name in SWITCHES:
        return parse_bool(text)
    return split_endpoints(text) if name == "endpoints" else text
