"""The text of the Makefile with the files that it includes."""

from pathlib import Path

ROOT = Path(__file__).parents[2]


def makefile_text():
    return "\n".join(path.read_text() for path in (ROOT / "Makefile", *sorted(ROOT.glob("tools/make/*.mk"))))
