"""A clone with the default settings of Git for Windows has the line endings that Linux containers need."""

import shutil
import subprocess
from pathlib import Path

from tools.launcher.programs import require_program

ROOT = Path(__file__).parents[2]


def test_a_windows_clone_has_unchanged_deployment_files(tmp_path):
    origin, clone = tmp_path / "origin", tmp_path / "clone"
    shutil.copytree(
        ROOT / "deploy", origin / "deploy", ignore=shutil.ignore_patterns("LICENSE", "__pycache__")
    )
    for name in (".gitattributes", ".dockerignore", "Dockerfile"):
        shutil.copy(ROOT / name, origin)
    names = [path.relative_to(origin) for path in origin.rglob("*") if path.is_file()]
    assert Path("deploy/image/entrypoint") in names
    git = [require_program("git"), "-C", origin, "-c", "core.autocrlf=true"]
    for command in (["init"], ["add", "--force", "."], ["checkout-index", "--all", f"--prefix={clone}/"]):
        subprocess.run([*git, *command], check=True, capture_output=True, env={})
    assert [name for name in names if (clone / name).read_bytes() != (origin / name).read_bytes()] == []
