"""Scales the number of generated examples, schedules and fault positions in a test.

The environment variable DEPTH is the factor: 0.25 in `make test` and CI, and at least 1 in `make verify`.
"""

import os

DEPTH = float(os.environ.get("DEPTH") or 1)


def scaled(count):
    """Returns `count` multiplied by DEPTH. Scaling never reduces a count below 5."""
    return max(min(count, 5), round(count * DEPTH))


def sample(cases, count):
    """Returns about scaled(count) of the cases, evenly distributed."""
    return cases[:: max(1, len(cases) // scaled(count))]
