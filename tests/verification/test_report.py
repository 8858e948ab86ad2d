"""The published results name the version that they come from."""

from kvstore.version import VERSION
from tests.verification.report import PAGE, figures, recorded


def crash_run(version, **counts):
    return {"check": "crash", "version": version, "count": 1, "counts": counts}


def test_a_result_of_another_version_is_marked_as_older():
    assert figures([crash_run("0.1.0", states=7)]).endswith("| 0.1.0 (older) | 7 crash states | 0 |")


def test_a_version_inherits_unfixed_violations_but_no_volume():
    older = crash_run("0.1.0", states=700, violations=3, mended=2)
    runs = [older, crash_run(VERSION, states=2), crash_run(VERSION, states=3)]
    assert figures(runs).endswith(f"| {VERSION} | 5 crash states | 1 |")


def test_the_page_shows_the_record():
    assert figures(recorded()) in PAGE.read_text(), "run `make docs`"
