"""Whatever a program was written against keeps working in every later version."""

import json
import pkgutil
import subprocess
import sys
from pathlib import Path

from kvstore.client import compare
from tests.compat.released.surface import modules, surface

RELEASED = Path(__file__).with_name("surface.json")


def test_released_interface_still_exists():
    present = json.loads(json.dumps(surface()))
    assert list(missing(json.loads(RELEASED.read_text()), present, "")) == []


def test_missing_name_is_detected():
    released = {"f": {"methods": {"get": ["key", "limit"]}}, "flags": ["a"]}
    assert list(missing(released, {"f": {"methods": {"get": ["key"]}}, "flags": []}, "")) == [
        "f.methods.get: limit",
        "flags: a",
    ]


def test_missing_module_is_detected(monkeypatch):
    walk = pkgutil.walk_packages
    gone = "kvstore.client.recipes.lock"
    monkeypatch.setattr(pkgutil, "walk_packages", lambda *at: [one for one in walk(*at) if one.name != gone])
    assert list(missing(json.loads(RELEASED.read_text())["modules"], modules(), "")) == [f": {gone}"]


def test_a_moved_module_is_the_same_object_under_its_released_name():
    code = "import kvstore.client.channel as old; from kvstore.client import srv; "
    code += "from kvstore.client.transport import channel"
    subprocess.run([sys.executable, "-c", code + "; assert old is channel and srv.srv_endpoints"], check=True)


def test_helpers_of_the_first_release_are_still_in_their_module():
    assert (compare.prefix_end(b"a"), compare.EVERYTHING) == (b"b", b"\0")


def missing(released, present, where):
    """A line for everything that was there and is not."""
    if isinstance(released, dict):
        for name, value in released.items():
            place = f"{where}.{name}".lstrip(".")
            if not isinstance(present, dict) or name not in present:
                yield place
            else:
                yield from missing(value, present[name], place)
    elif isinstance(released, list):
        yield from (f"{where}: {name}" for name in released if name not in (present or ()))
