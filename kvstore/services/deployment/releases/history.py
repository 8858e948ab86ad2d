"""The stored records of a project's releases. Pure.

Key:    /kvstore/deployments/PROJECT
Value:  {"version":1,"releases":["shop--20260130-090000","shop--20260131-120000"],"pending":""}

The last of `releases` is live. `pending` is the tag that a run has begun to deploy or to roll back to. It is written
before any container changes, and stays during a canary and after an interruption. The history is in the store, because
a host that has missed a rollback still has the file of the rejected release. The project's lock has the same
name, so its keys begin with this key and a slash.

File:   releases/PROJECT/TAG.json, in the directory of each host's `kvctl up`
Value:  {"version":1,"model":{…},"local":["web"],"image_ids":{"shop:v2":"sha256:…"}}
"""

import json
import re
from collections.abc import Collection
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta

from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.project import Release

VERSION = 1
ROOT = "/kvstore/deployments/"
KEPT_RELEASES = 5
_TAG = re.compile(r"([a-z0-9][a-z0-9_-]*)--\d{8}-\d{6}")


@dataclass(frozen=True)
class History:
    """The tags of a project's releases, oldest first."""

    releases: tuple[str, ...] = ()
    pending: str = ""

    def ending_with(self, tag: str) -> History:
        """Returns the history after a finished switch to a tag. A rollback forgets the releases that it rejects."""
        earlier = self.releases[: self.releases.index(tag)] if tag in self.releases else self.releases
        return History((*earlier, tag)[-KEPT_RELEASES:])


def new_tag(project: str, unix_s: float, taken: Collection[str]) -> str:
    """Returns an unused tag. The clocks of a team's computers differ, so the order of tags means nothing."""
    moment = datetime.fromtimestamp(unix_s, UTC)
    while (tag := f"{project}--{moment:%Y%m%d-%H%M%S}") in taken:
        moment += timedelta(seconds=1)
    return tag


def project_of(tag: str) -> str:
    """Returns the project for which `kvctl deploy` has made a tag, or "" for any other tag."""
    return match[1] if (match := _TAG.fullmatch(tag)) else ""


def encode(record: History | Release) -> str:
    return json.dumps({"version": VERSION, **asdict(record)}, separators=(",", ":"))


def decode_history(project: str, value: bytes) -> History:
    """Raises DeployFailed. The tags become file names, so they must have the form of new_tag()."""
    try:
        record = json.loads(value)
        history = History(tuple(record["releases"]), record["pending"])
        tags = [*history.releases, *filter(None, [history.pending])]
        if record["version"] == VERSION and all(project_of(tag) == project for tag in tags):
            return history
    except ValueError, LookupError, TypeError:
        pass
    raise DeployFailed(
        f"the key {ROOT}{project} does not have format {VERSION}: use the kvctl that wrote it, or delete the key"
    )


def decode_release(text: str) -> Release:
    """Raises ValueError."""
    try:
        record = json.loads(text)
        if record["version"] == VERSION:
            return Release(dict(record["model"]), tuple(record["local"]), dict(record["image_ids"]))
    except ValueError, LookupError, TypeError:
        pass
    raise ValueError(f"it does not have format {VERSION}")
