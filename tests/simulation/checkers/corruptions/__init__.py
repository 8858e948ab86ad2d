"""Corruptions turn a valid history into an invalid one, to show that the checkers report it.

A corruption is a function that takes a random generator and modifies a history. The result must always be invalid. For
example, dropping the last event of a watch whose member crashed is not a corruption, because a correct store may do
that.
"""

from inspect import isfunction

from tests.simulation.checkers.corruptions import leases, operations, watches

ALL = [
    each
    for module in (leases, operations, watches)
    for name, each in vars(module).items()
    if isfunction(each) and each.__module__ == module.__name__ and not name.startswith("_")
]
