"""A path that cannot be examined is never taken for a missing one."""

import ast
import errno
import os
from pathlib import Path

import pytest

from kvstore.shared import path_checks
from tests.support.programs import run_kvctl

CHECKS = ("exists", "is_dir", "is_file", "is_symlink")


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("name", [".", "file", "file/below", "missing", "link", "dangling", "loop"])
def test_an_accessible_path_gives_the_result_of_pathlib(tmp_path, check, name):
    (tmp_path / "file").touch(0)
    for link, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    assert getattr(path_checks, check)(tmp_path / name) == getattr(tmp_path / name, check)()


@pytest.mark.parametrize("command", ["certs list --dir={}", "certs create-client web --dir={}"])
def test_a_command_names_the_denied_permission(tmp_path, monkeypatch, command):
    real_stat = os.stat

    def denying_stat(path, **options):  # Root could read any real directory.
        if str(path).startswith(f"{tmp_path}/"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", denying_stat)
    status, _, errors = run_kvctl(command.format(tmp_path).split())
    assert status and b"Permission denied" in errors


def test_no_module_uses_the_methods_of_path():
    calls = [
        f"{path}:{node.lineno}"
        for path in Path(path_checks.__file__).parents[1].rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in CHECKS and not node.args
    ]
    assert calls == [], "use kvstore.shared.path_checks"
