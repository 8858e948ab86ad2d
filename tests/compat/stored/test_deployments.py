"""Version 1 of the history of `kvctl deploy` in the store, and of a release's file on a host."""

from pathlib import Path

import pytest

from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.history import History, decode_history, decode_release, encode
from kvstore.services.deployment.releases.project import Role

HISTORY, RELEASE = (
    (Path(__file__).parent / "deployments-1" / name).read_text().strip()
    for name in ("history.json", "release.json")
)


def test_the_history():
    history = decode_history("shop", HISTORY.encode())
    assert history == History(("shop--20270130-090000", "shop--20270131-120000"), "shop--20270201-080000")
    assert encode(history) == HISTORY


def test_a_release():
    release = decode_release(RELEASE)
    assert (release.here(Role.REPLICA), release.here(Role.WORKER), release.scale("web")) == (["web"], [], 2)
    assert release.pinned({"shop:latest": "sha256:new"}).images == ["sha256:5f0c"]
    assert encode(release) == RELEASE


@pytest.mark.parametrize(
    ("old", "new"), [('"version":1', '"version":2'), ("shop--20270130-090000", "../x; id")]
)
def test_another_history_is_refused(old, new):
    with pytest.raises(DeployFailed, match="does not have format 1"):
        decode_history("shop", HISTORY.replace(old, new).encode())
