"""Runs the Python examples of a page, from top to bottom: python python_examples.py PAGE

This file imports no test code, so that it also runs in an environment that has only the installed package.
"""

import re
import sys
from pathlib import Path

from kvstore.testing import running_member

NOT_RUN = (
    "from fastapi import",  # these examples need libraries that kvstore does not depend on
    "import requests",
    "import aiohttp",
    "from opentelemetry import",
    "srv_endpoints(",  # needs a domain with such records
)


def run(page, member):
    """Runs the examples, and returns their number. An exception in an example propagates."""
    examples = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    names = {"__name__": "__main__"}
    for example in examples:
        source = example.replace("127.0.0.1:2379", member.endpoint)
        source = re.sub(r'(announce|Instances)\("web"', rf'\1("web", endpoints="{member.endpoint}"', source)
        code = compile(source, page, "exec")
        if not any(text in example for text in NOT_RUN):
            names["client"] = member.client()  # an earlier example may have closed the client
            exec(code, names)
    return len(examples)


if __name__ == "__main__":
    with running_member() as running:
        print(f"{run(Path(sys.argv[1]), running)} examples")
