"""Checks every record of a database in a child process, because a corrupt file can crash LMDB.

The child imports only this module and the storage code, so that it needs little memory.
"""

import os
import sys
from typing import Final

from kvstore.member.child_exit import exit_with
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, open_environment, open_tables
from kvstore.member.state.storage.verification import check_database

BACKGROUND_NICENESS: Final = 19


def main() -> None:
    """Runs the check. The arguments are the database's path, and "1" if a member is using the database or "" for a
    copy."""
    path, is_in_use = sys.argv[1], bool(sys.argv[2])
    if is_in_use:
        os.nice(BACKGROUND_NICENESS)
    try:
        env = open_environment(path, sync=False, read_only=is_in_use)
        # A copy from a member that runs release 0.1.0 gets its missing tables and checksums here.
        check_database(env, open_tables(env, create=not is_in_use, is_whole=True))
        env.close()
    except CORRUPTION_ERRORS as error:
        exit_with(str(error), is_corruption=True)
