"""Tests which modules mypyc compiles (setup.py), and that pure Python is installed if compilation is impossible."""

import importlib
import inspect
import pkgutil
import sys
from pathlib import Path

import pytest

import kvstore
import setup
from kvstore.shared.scheduler import Budget

ROOT = Path(kvstore.__file__).parent.parent


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    """The files setup.py gives to mypyc."""
    with pytest.MonkeyPatch.context() as patched:
        patched.chdir(ROOT)
        return [ROOT / path for library in setup.PATTERNS for path in setup.library_sources(library)]


def test_modules_on_the_path_of_a_put_are_compiled(compiled):
    names = {str(path.relative_to(ROOT)) for path in compiled}
    assert {
        "raft/raft.py",
        "kvstore/transport/wire/connection.py",
        "kvstore/member/api/services/kv.py",
        "kvstore/member/state/apply/applier.py",
    } <= names
    assert "kvstore/member/state/storage/process.py" not in names


def test_the_proxy_has_a_library_that_members_do_not_load(monkeypatch):
    monkeypatch.chdir(ROOT)
    for library in setup.PATTERNS:
        is_proxy = {path.startswith("kvstore/services/proxy/") for path in setup.library_sources(library)}
        assert is_proxy == {library == "kvproxy"}


def test_no_interpreted_class_inherits_from_a_compiled_class(compiled):
    """Instantiating such a class raises TypeError on the compiled build."""
    classes = [
        cls
        for module in _modules(outside=compiled)
        for _, cls in inspect.getmembers(module, inspect.isclass)
        if cls.__module__ == module.__name__
    ]
    assert _with_compiled_base(classes, compiled) == []


def test_a_subclass_of_a_compiled_class_is_detected(compiled):
    class Derived(Budget):
        pass

    assert _with_compiled_base([Derived, Path], compiled) == [Derived]


def _with_compiled_base(classes, compiled):
    return [cls for cls in classes if any(_path_of(base.__module__) in compiled for base in cls.__mro__[1:])]


def _modules(outside):
    """Imports and returns the modules of kvstore and raft whose files are not in `outside`."""
    names = [
        info.name
        for package in ("kvstore", "raft")
        for info in pkgutil.walk_packages([str(ROOT / package)], f"{package}.")
    ]
    skipped = ("kvstore.pb", "kvstore.__main__", "kvstore.cli.__main__")
    return [
        importlib.import_module(name)
        for name in names
        if not name.startswith(skipped) and _path_of(name) not in outside
    ]


def _path_of(module_name):
    return ROOT / (module_name.replace(".", "/") + ".py")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "build", "reason"),
    [
        ("there is no C compiler", "exit 2", "there is no C compiler"),
        ("", "echo 'log.c:1: error: no space'; echo that was all; exit 1", "log.c:1: error: no space"),
        ("", "kill -9 $$", "the compiler was killed by signal 9: is there enough memory?"),
    ],
)
def test_python_is_installed_with_the_reason_if_nothing_can_be_compiled(
    missing, build, reason, tmp_path, monkeypatch
):
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{build}\n")
    python.chmod(0o755)
    messages = []
    monkeypatch.chdir(ROOT)
    monkeypatch.delenv("KVSTORE_COMPILE", raising=False)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(setup, "missing", lambda: missing)
    monkeypatch.setattr(setup, "show_progress", lambda text, end="": messages.append(text))
    monkeypatch.setattr(setup.build_meta, "build_wheel", lambda *_: "kvctl-py3-none-any.whl")
    assert setup.build_wheel(str(tmp_path)) == "kvctl-py3-none-any.whl"
    assert messages[-1] == f"installed without compiled code, which is slower: {reason}"
