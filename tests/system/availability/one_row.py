"""Runs one row, and writes its result as JSON. __main__.py starts this program in new namespaces.

Usage: python -m tests.system.availability.one_row NAME TREE WHEEL BIN DIRECTORY
"""

import asyncio
import contextlib
import json
import sys
import traceback
from pathlib import Path

from tests.system.availability.builds import Product
from tests.system.availability.rows import ROWS
from tools.launcher.process import Programs


async def run(row, product, directory):
    """Returns the row's result, as table.py describes it. The programs' output goes to `directory`."""
    result = {"cells": {}}
    async with contextlib.AsyncExitStack() as stack:
        programs = await stack.enter_async_context(Programs(directory))
        site = row.site(product, directory, programs, stack)
        try:
            await row.event(site)
        except Exception as error:
            traceback.print_exc()
            result["error"] = f"{type(error).__name__}: {error}".splitlines()[0]
        result["cells"] = await site.finish()
    return result


def main(name, tree, wheel, programs, directory):
    result = asyncio.run(run(ROWS[name], Product(Path(tree), Path(wheel), Path(programs)), Path(directory)))
    Path(directory, "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
