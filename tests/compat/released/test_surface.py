"""Every public interface of a release still exists in this version."""

import json
import pkgutil
import subprocess
import sys

from kvstore.client import compare
from tests.compat.released.surface import RECORD, differences, merged, missing, modules, surface


def test_released_interface_still_exists():
    present = json.loads(json.dumps(surface()))
    assert list(missing(json.loads(RECORD.read_text()), present, "")) == []


def test_missing_name_is_detected():
    released = {"f": {"methods": {"get": ["key", "limit"]}}, "flags": ["a"]}
    assert list(missing(released, {"f": {"methods": {"get": ["key"]}}, "flags": []}, "")) == [
        "f.methods.get: limit",
        "flags: a",
    ]


def test_missing_module_is_detected(monkeypatch):
    walk = pkgutil.walk_packages
    removed = "kvstore.client.recipes.lock"
    monkeypatch.setattr(
        pkgutil, "walk_packages", lambda *args: [module for module in walk(*args) if module.name != removed]
    )
    assert list(missing(json.loads(RECORD.read_text())["modules"], modules(), "")) == [f": {removed}"]


def test_a_moved_module_is_the_same_object_under_its_released_name():
    code = "import kvstore.client.channel as old; from kvstore.client import srv; "
    code += "from kvstore.client.transport import channel"
    subprocess.run([sys.executable, "-c", code + "; assert old is channel and srv.srv_endpoints"], check=True)


def test_helpers_of_the_first_release_are_still_in_their_module():
    assert (compare.prefix_end(b"a"), compare.EVERYTHING) == (b"b", b"\0")


def test_a_stale_record_blocks_a_release_and_recording_removes_nothing():
    recorded, present = {"flags": ["old", "kept"]}, {"flags": ["kept", "new"], "labels": ["route"]}
    removed = ["removed since a release: flags: old"]
    assert differences(recorded, present) == [*removed, "not recorded: flags: new", "not recorded: labels"]
    assert differences(merged(recorded, present), present) == removed
