"""Runs the local programs of a deployment: docker, Compose and ssh."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from subprocess import PIPE
from typing import NamedTuple

from kvstore.services.deployment.releases.errors import DeployFailed

ERROR_LINES = 6
"""How many of a failed program's last lines are shown."""


class Result(NamedTuple):
    status: int
    output: str
    errors: str

    @property
    def reason(self) -> str:
        """The end of the error output."""
        lines = [line.strip() for line in (self.errors.strip() or self.output).splitlines() if line.strip()]
        return "\n".join(lines[-ERROR_LINES:]) or f"exit status {self.status}"


async def run(
    command: Sequence[str],
    text: str = "",
    variables: Mapping[str, str] | None = None,
    inherited: Sequence[int] = (),
) -> Result:
    """Runs a program with `text` as its input and additional variables. It inherits the descriptors in `inherited`.
    Raises DeployFailed if the program is missing. A cancellation ends the program."""
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            env={**os.environ, **(variables or {})},
            pass_fds=inherited,
        )
    except OSError as error:
        raise DeployFailed(
            f"cannot run {command[0]}: {error.strerror}; install it on this computer"
        ) from None
    try:
        output, errors = await process.communicate(text.encode())
    except asyncio.CancelledError:
        await end(process)
        raise
    return Result(await process.wait(), output.decode(errors="replace"), errors.decode(errors="replace"))


async def end(process: asyncio.subprocess.Process) -> None:
    """Kills a process, and closes its pipes, which its own children may keep open."""
    # Process.kill() and the transport's close() would reap a process that has just exited, and asyncio would warn.
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)
    transport = process._transport  # type: ignore[attr-defined]  # asyncio has no public way.
    for pipe in filter(None, map(transport.get_pipe_transport, range(3))):
        pipe.close()
    await process.wait()
