"""Runs kvctl on a host, in a shell under the project's lock.

Invariant: every command is a child of the lock. The switch of a killed run therefore ends before the next run begins.
"""

import asyncio
import contextlib
import json
import os
import shlex
from base64 import b64decode
from collections.abc import Callable, Sequence
from subprocess import PIPE, STDOUT

from kvstore.services.deployment.releases import programs
from kvstore.services.deployment.releases.errors import DeployFailed, HostDown, LockLost
from kvstore.services.deployment.releases.host import Host

HEARTBEAT_S, SILENCE_S = 10.0, 120
"""The seconds between two empty lines to the shell, and those without a line after which it exits. A host would take
hours to notice that the operator's computer has lost its network, and would keep the lock meanwhile."""
EXIT_S = 5.0
"""The seconds for which the release of the lock is awaited."""
LINE_BYTES_MAX = 1 << 28  # The instances of all services arrive as one line.
BUSY = 75  # the exit status of `kvctl lock --wait`
_END = "--kvctl-deploy-status "
_SHELL = (
    f"echo {_END}0; "
    f"""while line=$(timeout {SILENCE_S} sh -c 'IFS= read -r line && printf %s "$line"'); do eval "$line"; done"""
)


class Busy(DeployFailed):
    """Another run has the lock."""


class Store:
    """One shell on a host. Methods raise DeployFailed, which is LockLost once the shell has ended."""

    def __init__(self, host: Host, process: asyncio.subprocess.Process, descriptor: int) -> None:
        self.host, self._process = host, process
        self.descriptor = descriptor
        """The shell's input. The lock is held while any process has it open."""
        self._lines: asyncio.Queue[str | None] = asyncio.Queue()
        self._pending_count = 1  # the commands whose status has not been read, including the shell's start
        self._last_line = ""
        self.reader = asyncio.create_task(self._read())
        """Finishes when the shell ends."""
        self._heartbeats = asyncio.create_task(self._send_heartbeats())

    @classmethod
    async def open(cls, host: Host, lock: str, *, waits: bool = False) -> Store:
        """Starts the shell, under a lock unless `lock` is empty. Raises Busy unless it `waits`."""
        words = ["kvctl", "lock", lock, *([] if waits else ["--wait=0"]), "--"] if lock else []
        reading, writing = os.pipe()
        # With its own session, the shell survives Ctrl-C, and can restore the live release. ssh then cannot prompt.
        process = await asyncio.create_subprocess_exec(
            *host.shell(f"exec {shlex.join([*words, 'sh', '-c', _SHELL])}"),
            stdin=reading,
            stdout=PIPE,
            stderr=STDOUT,
            start_new_session=True,
            limit=LINE_BYTES_MAX,
        )
        os.close(reading)
        store = cls(host, process, writing)
        try:
            await store._response()
        except BaseException as error:
            await store.close(is_orderly=isinstance(error, LockLost))
            if not isinstance(error, LockLost):
                raise
            kind = Busy if process.returncode == BUSY else DeployFailed
            raise kind(f"{host.name}: {store._last_line}") from None
        return store

    async def close(self, *, is_orderly: bool = True) -> None:
        """Releases the lock."""
        self._heartbeats.cancel()
        os.close(self.descriptor)
        if is_orderly and not self.host.is_down:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), EXIT_S)
        await programs.end(self._process)
        self.reader.cancel()
        await asyncio.wait((self.reader, self._heartbeats))

    @property
    def loss(self) -> LockLost:
        return LockLost(
            f"the lock on {self.host.name} was lost: {self._last_line or 'the connection has ended'}"
        )

    async def kvctl(
        self, *words: str, lines: Sequence[str] = (), show: Callable[[str], None] = lambda line: None
    ) -> list[str]:
        """Runs a command with `lines` as its input. Returns its lines of output and errors, each of which is also
        passed to `show`."""
        while self._pending_count:  # A command continues when its caller is canceled.
            await self._response()
        self._pending_count += 1
        self._send(f"printf '%s\\n' {shlex.join(lines)} | kvctl {shlex.join(words)} 2>&1; echo {_END}$?")
        status, output = await self._response(show)
        if status:
            raise DeployFailed("".join(output[-1:]).removeprefix("Error: ") or f"kvctl {words[0]} has failed")
        return output

    async def get(self, *selections: str) -> list[dict[bytes, bytes]]:
        """Returns the values by key for each selection, such as "--prefix a/". One transaction reads them all, because
        starting kvctl takes most of the time."""
        reads = [f"get {selection}" for selection in selections]
        output = await self.kvctl("txn", "--write-out=json", lines=["", *reads, "", ""])
        response = json.loads(next(line for line in output if line[:1] == "{"))
        return [
            {b64decode(kv["key"]): b64decode(kv.get("value", "")) for kv in kvs}
            for kvs in (each["Response"]["response_range"].get("kvs", ()) for each in response["responses"])
        ]

    async def _response(self, show: Callable[[str], None] = lambda line: None) -> tuple[int, list[str]]:
        async def read() -> tuple[int, list[str]]:
            lines: list[str] = []
            while (line := await self._lines.get()) is not None:
                if line.startswith(_END):
                    self._pending_count -= 1
                    return int(line.removeprefix(_END)), lines
                lines.append(line)
                show(line)
            self._lines.put_nowait(None)
            raise self.loss

        try:
            return await self.host.watched(read())
        except HostDown as error:
            self._last_line = str(error)
            self.reader.cancel()
            raise self.loss from None

    async def _read(self) -> None:
        assert self._process.stdout is not None
        try:
            async for raw_line in self._process.stdout:
                line = raw_line.decode(errors="replace").rstrip()
                self._last_line = "" if line.startswith((_END, "{")) else line.removeprefix("Error: ")
                self._lines.put_nowait(line)
        finally:
            self._lines.put_nowait(None)

    def _send(self, line: str) -> None:
        with contextlib.suppress(BrokenPipeError):  # The reader notices the end of the shell.
            os.write(self.descriptor, f"{line}\n".encode())

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            self._send("")
