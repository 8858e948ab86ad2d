"""Runs the full check of a database, or of a received copy, without endangering or blocking the member."""

import asyncio
import contextlib
import os

from kvstore.member.child_process import ChildFailed, ChildFoundCorruption, run_child
from kvstore.member.state.storage import file_checksum
from kvstore.member.state.storage.process import META_BYTES


async def find_corruption(database: str, *, is_in_use: bool) -> str:
    """Returns what is wrong with a database, or "" if it is intact. Raises OSError if the check itself fails."""
    try:
        await run_child("kvstore.member.state.storage.check_process", database, "1" if is_in_use else "")
    except ChildFoundCorruption as corruption:
        return str(corruption)
    except ChildFailed as error:
        raise OSError(f"checking {database} failed: {error}") from None
    return ""


async def check_copy(path: str) -> str:
    """Returns what is wrong with a copy from another member, or "". Raises OSError.

    An intact copy gets a file checksum, so that the member need not read every record again when it opens the copy."""
    loop = asyncio.get_running_loop()
    if await loop.run_in_executor(None, os.path.getsize, path) < META_BYTES:
        return "it is truncated"
    try:
        reason = await find_corruption(path, is_in_use=False)
    finally:
        with contextlib.suppress(FileNotFoundError):
            await loop.run_in_executor(None, os.unlink, path + "-lock")
    if not reason:
        await loop.run_in_executor(None, file_checksum.store, path)
    return reason
