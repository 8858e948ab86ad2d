"""The compiled modules contain no construct that mypyc runs differently from Python."""

import ast
import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
import setup
from tests.unit import mypyc_rules
from tools.launcher.programs import require_program

ROOT = Path(kvstore.__file__).parent.parent
RULES = {
    name: rule
    for name, rule in inspect.getmembers(mypyc_rules, inspect.isfunction)
    if not name.startswith("_")
}
PRELUDE = """
import asyncio, contextlib, functools, sys
from collections.abc import Generator, Iterator, Sequence
from typing import Any, Final, TypeVar
T = TypeVar("T")
Job = Generator[None, None, T]
events: list[object] = []
class First(Exception): pass
class Second(Exception): pass
class Plain:
    def __init__(self) -> None: self.field = 1
def note(n: int) -> int:
    events.append(n)
    return n
async def pause(n: int) -> None:
    for _ in range(n + 1): await asyncio.sleep(0)
class Pausing:
    def __init__(self, n: int) -> None: self.n = n
    async def __aenter__(self) -> None: pass
    async def __aexit__(self, kind: object, error: object, trace: object) -> None: await pause(self.n)
    def __aiter__(self) -> "Pausing": return self
    async def __anext__(self) -> int:
        await pause(self.n)
        raise StopAsyncIteration
"""
"""The definitions that every example can use."""
RUNNER = """
import asyncio, importlib, sys
async def main(module):
    print(await asyncio.gather(*map(module.run, range(3)), return_exceptions=True), module.events)
asyncio.run(main(importlib.import_module(sys.argv[1])))
"""
"""Runs an example in three concurrent tasks, and prints its results and events."""


def example(*lines, before=""):
    """Returns a module whose coroutine run(n) consists of the lines. `before` has additional definitions."""
    body = "".join(f"    {line}\n" for line in (*lines, "return None"))
    return f"{PRELUDE}{before}\nasync def run(n: int) -> object:\n{body}"


RAISE = "try: raise First(n)"
CLEANUP = "    try: yield\n    finally: note(1)"
REJECTED = {
    "lazy_import": [example("return 'colorsys' in sys.modules", before="lazy import colorsys")],
    "suspension_while_handling_an_exception": [
        example(RAISE, "except First:", "    await pause(n)", "    raise"),
        example(RAISE, "except First: await pause(n)", "return repr(sys.exc_info()[1])"),
        example(RAISE, "finally: await pause(n)"),
        example(RAISE, "finally:", "    async with asyncio.timeout(60): await pause(n)"),
        example(RAISE, "finally:", "    async for _ in Pausing(n): pass"),
        example(RAISE, "finally: events.extend([item async for item in Pausing(n)])"),
        example(
            "for _ in job(n): await pause(n)",
            before=f"def job(n: int) -> Job[None]:\n    {RAISE}\n    finally: yield",
        ),
    ],
    "async_with_that_may_suspend_on_exit": [example("async with Pausing(n): raise First(n)")],
    "cleanup_in_a_generator_that_may_be_abandoned": [
        example("next(steps(), None)", before=f"def steps() -> Iterator[None]:\n{CLEANUP}"),
        example(
            "next(steps(), None)",
            before="def steps() -> Iterator[None]:\n"
            "    with contextlib.ExitStack() as stack:\n        stack.callback(note, 1)\n        yield",
        ),
    ],
    "next_without_a_default_in_a_generator": [
        example("return next(iter(events))"),
        example("return list(items())", before="def items() -> Iterator[object]: yield next(iter(events))"),
    ],
    "lazy_generator_expression": [
        example("items = (note(i) for i in range(3))", "return next(items, None)"),
        example("return 0 in (note(i) for i in range(3))"),
        example("events.extend(i for i in [n, n] if i not in events)"),
    ],
    "one_name_for_different_exceptions": [
        example(
            "try: raise Second", "except First as error: return error", "except Second as error: return error"
        )
    ],
    "final_tuple_of_floats": [example("return LIMITS", before="LIMITS: Final = (0.5, 1.0)")],
    "use_of_a_namespace_dictionary": [
        example("return Plain().__dict__"),
        example("return vars(Plain())"),
        example("return 'n' in locals()"),
        example(
            "lazy = Lazy()",
            "return lazy.value + lazy.value",
            before="class Lazy:\n    @functools.cached_property\n    def value(self) -> int: return note(1)",
        ),
    ],
    "weak_reference": [example("return len(WeakSet([Plain()]))", before="from weakref import WeakSet")],
    "chained_assignment_in_a_class_body": [example(before="class Counts:\n    a = b = 0")],
    "sockets_of_a_server": [
        example(
            "return await asyncio.to_thread(lambda: uvloop.run(count()))",
            before="import uvloop\nasync def count() -> int:\n"
            "    server = await asyncio.start_server(print, '127.0.0.1', 0)\n"
            "    sockets = server.sockets\n    server.close()\n    return len(sockets)",
        )
    ],
}
"""Examples that behave differently when compiled, by the rule that rejects them."""
ACCEPTED = [
    example(RAISE, "except First as error: failure = error", "await pause(n)", "raise failure"),
    example("try:", "    await pause(n)", "    raise First(n)", "finally: note(n)"),
    example("with contextlib.suppress(Second):", "    await pause(n)", "    raise First(n)"),
    example("async with asyncio.timeout(60):", "    await pause(n)", "    raise First(n)"),
    example("async with asyncio.timeout(0): await asyncio.sleep(60)"),
    example(
        "job = outer()",
        "next(job, None)",
        "job.close()",
        before=f"def inner() -> Job[None]:\n{CLEANUP}\ndef outer() -> Job[None]: yield from inner()",
    ),
    example(
        "with managed(): raise First(n)",
        before=f"@contextlib.contextmanager\ndef managed() -> Iterator[None]:\n{CLEANUP}",
    ),
    example("try: next(iter(events))", "except StopIteration: return n"),
    example("return any(note(i) for i in range(3)), next((note(i) for i in range(3)), None)"),
    example("a, b = (note(i) for i in range(2))", "return [*(note(i) for i in range(2))]"),
    example("return A, B", before="A: Final[Sequence[float]] = (0.5, 1.0)\nB: Final = (1, 2)"),
]
"""Similar examples that behave the same when compiled."""


@pytest.fixture(scope="module")
def trees():
    """The syntax trees of the compiled modules, by path."""
    with pytest.MonkeyPatch.context() as patched:
        patched.chdir(ROOT)
        paths = [path for library in setup.PATTERNS for path in setup.library_sources(library)]
    assert paths
    return {path: ast.parse((ROOT / path).read_text()) for path in paths}


@pytest.mark.parametrize("name", RULES)
def test_the_compiled_modules_follow_the_rule(name, trees):
    violations = [f"{path}:{node.lineno}" for path, tree in trees.items() for node in RULES[name](tree)]
    assert violations == [], inspect.getdoc(RULES[name])


@pytest.mark.parametrize("name", RULES)
def test_the_rule_rejects_only_its_examples(name):
    def is_rejected(source):
        return any(RULES[name](ast.parse(source)))

    assert REJECTED[name]
    assert list(filter(is_rejected, [*REJECTED[name], *ACCEPTED])) == REJECTED[name]


@pytest.mark.deep
@pytest.mark.timeout(600)
def test_exactly_the_rejected_examples_differ_when_compiled(tmp_path, monkeypatch):
    """Shows which rules are obsolete after an upgrade of mypyc."""
    require_program("gcc")
    monkeypatch.setenv("MYPYC_OPT_LEVEL", "0")
    examples = {f"{name}_{n}": source for name in RULES for n, source in enumerate(REJECTED[name])}
    examples |= {f"accepted_{n}": source for n, source in enumerate(ACCEPTED)}
    for name, source in examples.items():
        (tmp_path / f"{name}.py").write_text(source)

    def python(*arguments, check=True):
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=check).stdout

    expected = {name: python("-c", RUNNER, name) for name in examples}
    invalid = "chained_assignment_in_a_class_body_0"
    assert "error" in python("-m", "mypyc", f"{invalid}.py", check=False)
    del examples[invalid]
    python("-m", "mypyc", *(f"{name}.py" for name in examples))
    unchanged = [name for name in examples if python("-c", RUNNER, name) == expected[name]]
    assert unchanged == [name for name in examples if name.startswith("accepted")]
