"""Lets Compose render the project's files. Functions raise DeployFailed."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import yaml

from kvstore.catalog.instance import LOOPBACK
from kvstore.services.deployment.releases import programs
from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.project import Placement

_REQUIRED = re.compile(r"required variable \"?(\w+)\"? is missing a value")
_UNSET = re.compile(r'The \\?"(\w+)\\?" variable is not set')


async def read_placement(files: Sequence[str], *, needs_variables: bool) -> tuple[Placement, list[str]]:
    """Returns the project's name and hosts, and the names of the variables that are not set. Without
    `needs_variables`, the file's required variables may be missing, as VERSION is in a rollback."""
    variables = {"ADDRESS": LOOPBACK}
    while (result := await _config(files, variables)).status:
        missing = _REQUIRED.search(result.errors)
        if needs_variables or not missing or missing[1] in variables:
            raise _failure(result)
        variables[missing[1]] = "0"
    # Compose's JSON omits the x-hosts of a service.
    placement = Placement.from_model(yaml.load(result.output, yaml.BaseLoader))
    return placement, sorted(set(_UNSET.findall(result.errors)))


async def render(files: Sequence[str], address: str) -> dict[str, Any]:
    """Returns the model for the host with an address."""
    if (result := await _config(files, {"ADDRESS": address}, "--format=json")).status:
        raise _failure(result)
    return dict(json.loads(result.output))


async def _config(files: Sequence[str], variables: Mapping[str, str], *flags: str) -> programs.Result:
    command = ["docker", "compose", *(f"--file={file}" for file in files), "config", *flags]
    return await programs.run(command, variables=variables)


def _failure(result: programs.Result) -> DeployFailed:
    if "no configuration file" in result.errors:
        return DeployFailed(
            "this directory has no compose.yaml: change to the project's directory, or pass --file"
        )
    if re.search("unknown (command|flag)|not a docker command", result.errors):
        return DeployFailed(
            "`docker compose` is missing: install version 2 or later of Docker's Compose plugin"
        )
    return DeployFailed(f"Compose rejects the file: {result.reason}")
