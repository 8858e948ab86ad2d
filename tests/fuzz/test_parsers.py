"""Tries a few seeded inputs on each parser. `python -m tests.fuzz.parsers` runs a longer search."""

from random import Random

import pytest

from tests.fuzz.parsers import search
from tests.fuzz.targets import parsers


@pytest.mark.slow
def test_parsers_accept_or_cleanly_reject_mutated_input(tmp_path):
    bugs = {}
    for parser in parsers(tmp_path):
        for sample in parser.samples:
            parser.parse(sample)  # the samples are valid
        _, failures = search(parser, Random(parser.name), inputs=parser.inputs)
        assert parser.rejection_sites or not parser.rejections, f"{parser.name} rejected no input"
        bugs |= {f"{parser.name}: {data!r}": problem for problem, data in failures.items()}
    assert not bugs, "\n".join(f"{data}\n{problem}" for data, problem in bugs.items())
