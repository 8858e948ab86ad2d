"""Finds source code that would behave differently once mypyc (setup.py) has compiled it. Also tests that pure Python is
installed if compilation is impossible."""

import ast
import importlib
import inspect
import pkgutil
import sys
from pathlib import Path

import pytest

import kvstore
import setup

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
        is_proxy = {
            path.startswith("kvstore/services/routing/builtin/") for path in setup.library_sources(library)
        }
        assert is_proxy == {library == "kvproxy"}


@pytest.mark.slow
def test_except_clauses_of_a_function_use_one_name_per_exception_type(compiled):
    """In compiled code a variable keeps the type of its first use, so the second exception would raise a TypeError."""
    conflicts = []
    for path in compiled:
        for function in ast.walk(ast.parse(path.read_text())):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                caught = {}
                for node in _own_nodes(function):
                    if isinstance(node, ast.ExceptHandler) and node.name and node.type:
                        caught.setdefault(node.name, set()).add(ast.unparse(node.type))
                conflicts += [
                    (path.name, function.name, *types) for types in caught.values() if len(types) > 1
                ]
    assert conflicts == []


def _own_nodes(function):
    """All syntax nodes of a function, except those of nested functions."""
    nodes = []
    for child in ast.iter_child_nodes(function):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            nodes += [child, *_own_nodes(child)]
    return nodes


def test_no_class_body_has_a_chained_assignment(compiled):
    """mypyc rejects `a = b = 0` in the body of a class."""
    violations = [
        f"{path.name}:{line.lineno}"
        for path in compiled
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef)
        for line in node.body
        if isinstance(line, ast.Assign) and len(line.targets) > 1
    ]
    assert violations == []


def test_no_interpreted_class_inherits_from_a_compiled_class(compiled):
    violations = [
        f"{name}.{cls.__name__} inherits from {base.__module__}.{base.__name__}"
        for name, module in _modules(outside=compiled)
        for _, cls in inspect.getmembers(module, inspect.isclass)
        if cls.__module__ == name
        for base in cls.__mro__[1:]
        if _source_file(base) in compiled
    ]
    assert violations == []


def test_nothing_compiled_is_held_by_a_weak_reference(compiled):
    violations = [path.name for path in compiled if "import weakref" in path.read_text()]
    assert violations == []


@pytest.mark.slow
def test_nothing_compiled_reads_the_sockets_of_a_server(compiled):
    """asyncio.Server.sockets is typed as a tuple, but uvloop returns a list, which compiled code rejects. The
    exception is `ports`, which only tests use."""
    violations = [
        f"{path.name}:{node.lineno}"
        for path in compiled
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and function.name != "ports"
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and node.attr == "sockets"
    ]
    assert violations == []


def _modules(outside):
    """Imports the modules of kvstore whose files are not in `outside`. Returns (name, module) pairs."""
    names = [info.name for info in pkgutil.walk_packages([str(ROOT / "kvstore")], "kvstore.")]
    skipped = ("kvstore.pb", "kvstore.__main__", "kvstore.cli.__main__")
    modules = []
    for name in names:
        if not name.startswith(skipped) and ROOT / (name.replace(".", "/") + ".py") not in outside:
            modules.append((name, importlib.import_module(name)))
    return modules


def _source_file(cls):
    try:
        return Path(inspect.getfile(cls))
    except (TypeError, OSError):
        return None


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
