"""Checks that the working tree can be released as a version: python -m tools.release VERSION [DIRECTORY]

If DIRECTORY is given, it must contain the release's files. SHA256SUMS and CONTENTS are then written into it.
"""

import hashlib
import io
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

from kvstore.version import VERSION

ROOT = Path(__file__).parents[1]


def check(version: str) -> None:
    """Exits with an error unless kvstore/version.py and CHANGELOG.md have this version, and the working tree is
    clean."""
    if version != VERSION:
        sys.exit(
            f"kvstore/version.py says {VERSION}, not {version or 'nothing'}: make release VERSION={VERSION}"
        )
    if not re.search(rf"^## {re.escape(version)}\b", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE):
        sys.exit(f"CHANGELOG.md has no section for {version}")
    changed = subprocess.run(
        ["git", "status", "--porcelain"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    if changed.stdout:
        sys.exit(f"cannot release with uncommitted changes:\n{changed.stdout}")


def describe(folder: Path) -> None:
    """Writes SHA256SUMS, and CONTENTS, which lists the files inside each artifact."""
    artifacts = sorted(folder.iterdir())
    if wrong := [
        path.name for path in artifacts if not re.search(rf"[-_]{re.escape(VERSION)}[-_.]", path.name)
    ]:
        sys.exit(f"these file names do not contain the version {VERSION}: {', '.join(wrong)}")
    sums = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in artifacts]
    (folder / "SHA256SUMS").write_text("".join(sums))
    (folder / "CONTENTS").write_text("\n".join(f"{path.name}\n{contents(path)}" for path in artifacts))
    print(f"{folder}: {', '.join(path.name for path in sorted(folder.iterdir()))}")


def contents(path: Path) -> str:
    """Returns one line for each file in a wheel, source archive or Debian package, with the file's size in bytes."""
    if path.suffix == ".whl":
        with zipfile.ZipFile(path) as wheel:
            sizes = {entry.filename: entry.file_size for entry in wheel.infolist()}
    else:
        unpack = ["dpkg-deb", "--fsys-tarfile"] if path.suffix == ".deb" else ["cat"]
        unpacked = subprocess.run([*unpack, path], capture_output=True, check=True).stdout
        with tarfile.open(fileobj=io.BytesIO(unpacked)) as archive:
            sizes = {entry.name: entry.size for entry in archive if not entry.isdir()}
    return "".join(f"{size:>11,}  {name}\n" for name, size in sorted(sizes.items()))


if __name__ == "__main__":
    check(sys.argv[1])
    for directory in sys.argv[2:]:
        describe(Path(directory))
