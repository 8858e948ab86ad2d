"""The proxy's saved state opens in version 1, as release 0.2.0 wrote it, and in version 2, which has patches."""

import tarfile
from pathlib import Path

from kvstore.services.routing.saved_state import SavedDirectory

HERE = Path(__file__).parent


def restored(path):
    directories = []
    SavedDirectory(path, lambda directory, changed: directories.append(directory)).restore()
    (directory,) = directories
    return directory


def test_version_1(tmp_path):
    with tarfile.open(HERE / "up-83926786/1-host.tar.xz") as archive:
        (name,) = [name for name in archive.getnames() if name.endswith("directory.json")]
        (tmp_path / "saved").write_bytes(archive.extractfile(name).read())
    assert restored(tmp_path / "saved").routes.match("shop.example", "/")


def test_version_2_with_a_patch_that_replaces_a_site():
    directory = restored(HERE / "proxy-state-2/directory.json")
    assert {str(route): owner for route, owner in directory.routes.items()} == {
        "shop.example": "shop",
        "wiki.example": "wiki",
    }
    assert sorted((each.service, each.address) for each in directory.instances) == [
        ("shop", "10.0.0.2:80"),
        ("wiki", "10.0.0.2:80"),
    ]
