"""The Python examples in the manuals of earlier releases run unchanged.

An example that is still in today's manual is left to the tests of that manual. The guides for frameworks are run by
tests/system/python/test_frameworks.py."""

import pytest

from kvstore.testing import running_member
from tests.compat.released import manuals
from tests.support import python_examples
from tests.support.pages import MANUAL_PAGES

GUIDES = [f"docs/how-to/python-{guide}.md" for guide in ("celery", "django", "fastapi")]


@pytest.mark.deep  # needs the git history
def test_python_examples_of_released_manuals_run_unchanged(tmp_path):
    todays_pages = [manuals.ROOT / "README.md", *MANUAL_PAGES]
    seen = {example for page in todays_pages for example in python_examples.examples(page.read_text())}
    count = 0
    for release in manuals.RELEASES:
        for path, text in manuals.pages(release).items():
            examples = set(python_examples.examples(text))
            if path in GUIDES or examples <= seen:
                continue
            page = tmp_path / f"{release}-{path.replace('/', '-')}"
            page.write_text(text)
            with running_member() as member:
                count += python_examples.run(page, member.endpoint, already_run=seen)
            seen |= examples
    assert count > 0
