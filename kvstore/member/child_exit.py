"""Reports a child process's failure to its member (child_process.py). Imports little, to keep child processes small."""

import sys
from typing import Final, NoReturn

CORRUPT: Final = 3
"""The exit status for a corrupt database."""


def exit_with(reason: str, *, is_corruption: bool = False) -> NoReturn:
    print(reason, file=sys.stderr)
    sys.exit(CORRUPT if is_corruption else 1)
