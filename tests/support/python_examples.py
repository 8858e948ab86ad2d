"""Runs the Python examples of a page, from top to bottom: python python_examples.py PAGE [ENDPOINT]

Without an endpoint, the examples run against a new member. With one, they run against that store, as they do for a user
of the client-only distribution, who has neither the server nor its dependencies.

This file imports no test code, so that it also runs in an environment that has only the installed package.
"""

import ast
import contextlib
import re
import sys
import textwrap
from pathlib import Path

from kvstore.client.sync import Client
from kvstore.testing import running_member

NOT_RUN = (
    "import requests",  # these examples need libraries that kvstore does not depend on
    "from opentelemetry import",
    "srv_endpoints(",  # needs a domain with such records
)
NEED_FULL_DISTRIBUTION = ("running_member(", "from prometheus_client import")


def examples(text):
    return [textwrap.dedent(code) for code in re.findall(r"```python\n(.*?)```", text, re.DOTALL)]


def run(page, endpoint, not_run=NOT_RUN, already_run=()):
    """Runs the examples, and returns how many ran. An exception in an example propagates.

    The examples in `already_run` contribute only their imports and definitions, which later examples may need."""
    # Closing the clients stops the views and jobs that the examples started.
    with contextlib.ExitStack() as clients:
        return _run(page, endpoint, not_run, already_run, clients)


def _run(page, endpoint, not_run, already_run, clients):
    namespace, count = {"__name__": "__main__"}, 0
    for example in examples(page.read_text()):
        source = example.replace("127.0.0.1:2379", endpoint)
        source = re.sub(r'(announce|Instances)\("web"', rf'\1("web", endpoints="{endpoint}"', source)
        module = ast.parse(source, page)
        if example in already_run:
            definitions = ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
            module.body = [statement for statement in module.body if isinstance(statement, definitions)]
        code = compile(module, page, "exec")
        if not any(text in example for text in not_run):
            # An earlier example may have closed the client.
            namespace["client"] = clients.enter_context(Client(endpoint))
            exec(code, namespace)
            count += example not in already_run
    return count


if __name__ == "__main__":
    if len(sys.argv) > 2:
        print(f"{run(Path(sys.argv[1]), sys.argv[2], NOT_RUN + NEED_FULL_DISTRIBUTION)} examples")
    else:
        with running_member() as member:
            print(f"{run(Path(sys.argv[1]), member.endpoint)} examples")
