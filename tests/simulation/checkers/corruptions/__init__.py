"""Corruptions turn a valid history into an invalid one, to show that the checkers report it.

A corruption is a function of a random generator and a history, which it changes. What it changes is invalid wherever
that is. For example, dropping the last event of a watch whose member crashed would not be a corruption, because that
can happen.
"""

from inspect import isfunction

from tests.simulation.checkers.corruptions import leases, operations, watches

ALL = [
    each
    for module in (leases, operations, watches)
    for name, each in vars(module).items()
    if isfunction(each) and each.__module__ == module.__name__ and not name.startswith("_")
]
