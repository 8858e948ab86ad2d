"""Patches the code with a mutant, and restores it afterwards. A mutant returns (owner, attribute, replacement) of
everything that it changes."""

import __future__

import ast
import sys
from contextlib import contextmanager
from functools import partial, wraps
from inspect import getsource, signature
from itertools import pairwise
from textwrap import dedent
from unittest.mock import patch


def edited(function, *texts):
    """A mutant of a function whose source has one text in place of another. texts: old, new, old, new and so on."""

    def mutant():
        source = dedent(getsource(function))
        for old, new in zip(texts[::2], texts[1::2], strict=True):
            assert old in source, f"{function.__qualname__} has no {old!r}: see {mutant.__name__}"
            source = source.replace(old, new)
        module, made = sys.modules[function.__module__], {}
        code = compile(source, function.__qualname__, "exec", __future__.annotations.compiler_flag)
        exec(code, vars(module), made)
        *owners, name = function.__qualname__.split(".")
        owner = getattr(module, *owners) if owners else module
        return [(owner, name, made[name])]

    return mutant


def replaced(owner, name, value):
    return lambda: [(owner, name, value)]


def both(one, other):
    return lambda: [*one(), *other()]


def describe(module_name):
    """Gives the mutants of a module their names, and the texts below them as docstrings."""
    module = sys.modules[module_name]
    for made, text in pairwise(ast.parse(getsource(module)).body):
        if isinstance(made, ast.Assign):
            name = made.targets[0].id
            mutant = getattr(module, name)
            mutant.__name__, mutant.__doc__, mutant.__module__ = name, text.value.value, module_name


def instead_of(owner, name):
    """Makes a mutant of a function that is called in place of this one. It gets that as its first argument."""

    def decorate(changed):
        @wraps(changed)
        def mutant():
            original = getattr(owner, name)

            def in_its_place(*given, **named):
                return changed(original, *given, **named)

            in_its_place.__signature__ = signature(partial(changed, original))
            return [(owner, name, in_its_place)]

        return mutant

    return decorate


@contextmanager
def mutated(mutant):
    """Runs the body with the mutant in the code."""
    patches = [patch.object(owner, name, value) for owner, name, value in mutant()]
    for each in patches:
        each.start()
    try:
        yield
    finally:
        for each in patches:
            each.stop()
