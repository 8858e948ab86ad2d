"""Patches the code with a mutant, and restores it afterwards. A mutant is a function that returns a list of (owner,
attribute, replacement), one for each attribute that it changes."""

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
    """Returns a mutant that recompiles `function` with parts of its source replaced. `texts` alternates between old and
    new text."""

    def mutant():
        source = dedent(getsource(function))
        for old, new in zip(texts[::2], texts[1::2], strict=True):
            assert old in source, f"{function.__qualname__} has no {old!r}: see {mutant.__name__}"
            source = source.replace(old, new)
        module, namespace = sys.modules[function.__module__], {}
        code = compile(source, function.__qualname__, "exec", __future__.annotations.compiler_flag)
        exec(code, vars(module), namespace)
        *owners, name = function.__qualname__.split(".")
        owner = getattr(module, *owners) if owners else module
        return [(owner, name, namespace[name])]

    return mutant


def replaced(owner, name, value):
    return lambda: [(owner, name, value)]


def both(one, other):
    return lambda: [*one(), *other()]


def describe(module_name):
    """Names each mutant that a module assigns to a variable, and makes the string below the assignment its
    docstring."""
    module = sys.modules[module_name]
    for statement, docstring in pairwise(ast.parse(getsource(module)).body):
        if isinstance(statement, ast.Assign):
            name = statement.targets[0].id
            mutant = getattr(module, name)
            mutant.__name__, mutant.__doc__, mutant.__module__ = name, docstring.value.value, module_name


def instead_of(owner, name):
    """Returns a decorator that turns a function into a mutant, which replaces `owner.name`. The decorated function
    receives the original function as its first argument."""

    def decorate(changed):
        @wraps(changed)
        def mutant():
            original = getattr(owner, name)

            def replacement(*args, **kwargs):
                return changed(original, *args, **kwargs)

            replacement.__signature__ = signature(partial(changed, original))
            return [(owner, name, replacement)]

        return mutant

    return decorate


@contextmanager
def mutated(mutant):
    """Applies the mutant for the duration of the `with` block."""
    patches = [patch.object(owner, name, value) for owner, name, value in mutant()]
    for each in patches:
        each.start()
    try:
        yield
    finally:
        for each in patches:
            each.stop()
