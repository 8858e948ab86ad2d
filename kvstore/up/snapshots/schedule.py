"""The agent's task that has a snapshot saved every hour, and remembers the result for `kvctl status`."""

import asyncio
import contextlib
import logging
import os
import sys
import time
from dataclasses import replace
from subprocess import DEVNULL, PIPE, STDOUT

from kvstore.client.threads.event_loop import in_thread
from kvstore.shared.part_details import SnapshotDetails
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.snapshots.directory import saved_in

PERIOD_S = float(os.environ.get("_KVSTORE_SNAPSHOT_PERIOD_S", 3600))
START_S = PERIOD_S / 60
"""The seconds for which a starting host is left alone."""
RETRY_S = PERIOD_S / 12

log = logging.getLogger(__name__)


class Schedule:
    """The snapshots of one host. `details` describe the latest one."""

    def __init__(self, files: HostFiles) -> None:
        self._files = files
        self._path = os.environ.get(layout.SNAPSHOTS_VARIABLE, "")
        self._last: list[str] = []  # the output of the last child process that has succeeded
        is_default = self._path == str(files.path / layout.SNAPSHOTS)
        self.details = SnapshotDetails(self._path, is_chosen=bool(self._path) and not is_default)

    async def run(self) -> None:
        """Runs until it is canceled."""
        if not self._path:
            return
        with contextlib.suppress(OSError):  # The first attempt reports the error.
            # A generation is the time of the last recovery. Earlier snapshots may need a replaced secret.
            generation, saved = self._files.state().generation, await in_thread(lambda: saved_in(self._path))
            if saved := [one for one in saved if one.current_s >= generation]:
                latest = max(saved, key=lambda one: one.current_s)
                self.details = replace(self.details, name=latest.name, current_s=latest.current_s)
        # A restart does not postpone the next snapshot, and neither does a clock that was set back.
        age_s = time.time() - self.details.current_s
        delay_s = max(START_S, PERIOD_S - age_s) if age_s >= 0 else START_S
        while True:
            await asyncio.sleep(delay_s)
            try:
                problem = await self._save() if self._files.has_member_data else ""
            except OSError as error:
                problem = str(error)
            if problem and problem != self.details.problem:
                log.warning("cannot save the hourly snapshot: %s", problem)
            self.details = replace(self.details, problem=problem)
            delay_s = PERIOD_S if self._last and not problem else RETRY_S

    async def _save(self) -> str:
        """Returns the reason for a failure, or ""."""
        command = [sys.executable, "-P", "-m", "kvstore.up.snapshots", str(self._files.path), self._path]
        process = await asyncio.create_subprocess_exec(
            *command, *self._last, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
        )
        try:
            output, _ = await process.communicate()
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        line = output.decode(errors="replace").strip().rpartition("\n")[2]
        if process.returncode:
            return line or f"the process has exited with status {process.returncode}"
        if (result := line.split()) != self._last:
            log.info("saved the snapshot %s", os.path.join(self._path, result[0]))
        self._last, self.details = result, replace(self.details, name=result[0], current_s=time.time())
        return ""
