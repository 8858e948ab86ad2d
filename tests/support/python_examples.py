"""Runs the Python examples of a page, from top to bottom: python python_examples.py PAGE

Uses nothing of the tests, so that it also runs where kvstore is only installed.
"""

import re
import sys
from pathlib import Path

from kvstore.testing import running_member

NOT_RUN = (
    "from fastapi import",  # programs for libraries that are no dependencies of ours
    "import requests",
    "import aiohttp",
    "from opentelemetry import",
    "srv_endpoints(",  # needs a domain with such records
)


def run(page, member):
    """Raises what an example raises. Returns how many there are."""
    examples = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    names = {"__name__": "__main__"}
    for example in examples:
        here = example.replace("127.0.0.1:2379", member.endpoint)
        here = re.sub(r'(announce|Instances)\("web"', rf'\1("web", endpoints="{member.endpoint}"', here)
        code = compile(here, page, "exec")
        if not any(text in example for text in NOT_RUN):
            names["client"] = member.client()  # an example before may have closed its own
            exec(code, names)
    return len(examples)


if __name__ == "__main__":
    with running_member() as running:
        print(f"{run(Path(sys.argv[1]), running)} examples")
