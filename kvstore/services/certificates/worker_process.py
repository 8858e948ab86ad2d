"""Starts the worker process on demand, and calls the methods of authority.py in it.

`acme` and its dependencies need more memory than the whole proxy, and block while they wait for the CA. They therefore
run in a child process, which is stopped when it is idle.
"""

import asyncio
import contextlib
import itertools
import json
import sys
from typing import Any, NamedTuple, Protocol

from kvstore.services.certificates.schedule import Cause
from kvstore.services.certificates.secret import Secret

IDLE_S = 5.0
"""The worker is stopped after this many seconds without a call."""
MAX_REPLY_BYTES = 1 << 20


class AuthoritySettings(NamedTuple):
    """The CA, and the contact for its account."""

    directory_url: str
    email: str
    ca_file: str = ""  # the certificates that verify the CA's HTTPS server; "" for the public roots
    eab_key_id: str = ""  # for external account binding (RFC 8555, 7.3.4)
    eab_key: str = ""  # the MAC key of that binding, in base64url


class Progress(NamedTuple):
    """The state of an order. `status` is "challenged" if a challenge can be answered, or else as in RFC 8555."""

    status: str
    challenge_url: str
    challenge_response: str
    retry_after_ms: int
    error: str = ""  # why a validation has failed that the CA may still repeat (RFC 8555, 8.2)


class AuthorityError(Exception):
    """A request to the CA has failed. If `is_final` is true, repeating it would not help."""

    def __init__(self, reason: str, is_final: bool = False, retry_after_ms: int = 0, cause: str = "") -> None:
        """By default, a final error is charged to the name, and any other error to the CA."""
        super().__init__(reason)
        self.is_final = is_final
        self.retry_after_ms = retry_after_ms
        self.cause = Cause(cause or (Cause.NAME if is_final else Cause.CA))

    @property
    def is_account_invalid(self) -> bool:
        return self.is_final and self.cause is Cause.ACCOUNT


class Worker(Protocol):
    async def call(self, method: str, *arguments: object) -> Any:
        """Returns the result of a method of Authority. Raises AuthorityError."""


class WorkerProcess:
    """Passes calls to the worker. run() must be running, and continues until it is canceled."""

    def __init__(self, settings: AuthoritySettings, secret: Secret) -> None:
        self._first_message = [settings, secret.password]
        self._ids = itertools.count()
        self._unsent: asyncio.Queue[list[Any]] = asyncio.Queue()
        self._replies: dict[int, asyncio.Future[Any]] = {}

    async def call(self, method: str, *arguments: object) -> Any:
        """Returns the result of a method of Authority. Raises AuthorityError."""
        call_id = next(self._ids)
        reply = self._replies[call_id] = asyncio.get_running_loop().create_future()
        self._unsent.put_nowait([call_id, method, arguments])
        try:
            return await reply
        finally:
            del self._replies[call_id]

    async def run(self) -> None:
        while True:
            first_call = await self._unsent.get()
            try:
                await self._run_process(first_call)
            except* (OSError, ValueError) as errors:
                reason = f"the ACME worker process has failed: {errors.exceptions[0]}"
                failure = AuthorityError(reason, cause=Cause.CONFIGURATION)
                for reply in self._replies.values():
                    if not reply.done():
                        reply.set_exception(failure)
                self._unsent = asyncio.Queue()

    async def _run_process(self, first_call: list[Any]) -> None:
        """Runs one process until it is idle. Raises OSError if it fails."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "kvstore.services.certificates.worker"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=MAX_REPLY_BYTES,
            start_new_session=True,  # Ctrl-C is meant for the proxy.
        )
        assert process.stdin is not None and process.stdout is not None
        try:
            async with asyncio.TaskGroup() as group:
                receive_task = group.create_task(self._receive(process.stdout))
                self._unsent.put_nowait(first_call)
                await self._send(process.stdin)
                receive_task.cancel()
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _send(self, pipe: asyncio.StreamWriter) -> None:
        """Sends calls, and returns when none has been made for IDLE_S and all have been answered."""
        message = self._first_message
        while True:
            if pipe.is_closing():
                raise BrokenPipeError("it has exited")
            pipe.write(json.dumps(message).encode() + b"\n")
            while True:
                try:
                    async with asyncio.timeout(IDLE_S):
                        message = await self._unsent.get()
                    break
                except TimeoutError:
                    if not self._replies:
                        return

    async def _receive(self, pipe: asyncio.StreamReader) -> None:
        async for line in pipe:
            call_id, result, error = json.loads(line)
            if (reply := self._replies.get(call_id)) is not None and not reply.done():
                if error is None:
                    reply.set_result(result)
                else:
                    reply.set_exception(AuthorityError(*error))
        raise BrokenPipeError("it has exited")
