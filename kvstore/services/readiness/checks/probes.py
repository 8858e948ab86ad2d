"""Creates the probe for a value of --check. An instance is ready if:

    tcp                         its announced address accepts a connection
    tcp:HOST:PORT               this address accepts a connection
    /PATH                       GET /PATH at its address has a status from 200 to 399
    http://…, https://…         the same for this URL
    grpc                        the gRPC health service (grpc.health.v1) at its address reports SERVING
    grpc:[HOST:PORT][/SERVICE]  the same at this address, or for this service
    file:PATH                   the file exists
    cmd:COMMAND                 the command exits with status 0
    notify                      its command has sent READY=1 (notify.py)
    none                        its command has been started
    CHECK && CHECK              both succeed; network checks need an explicit address, and cmd: must come last

A probe does not raise if its check fails. It returns the reason in its Answer.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Sequence
from typing import IO

from kvstore.catalog.instance import InvalidInstance, is_loopback, split_address
from kvstore.services.readiness.checks.forwarded_probe import ForwardedTcpProbe
from kvstore.services.readiness.checks.http_probe import HttpProbe
from kvstore.services.readiness.checks.network_probe import TcpProbe
from kvstore.services.readiness.checks.notify import NotifyProbe
from kvstore.services.readiness.checks.probe import (
    AS_ANNOUNCED,
    Answer,
    CheckTarget,
    Failure,
    InvalidCheck,
    Probe,
    split_checks,
    without_password,
)
from kvstore.services.readiness.process import Children, CommandNotStarted
from kvstore.shared.system.memory_files import memory_file

SHELL = "/bin/sh"
KINDS = (
    *("tcp", "tcp:HOST:PORT", "http://…", "https://…", "/PATH", "grpc[:[HOST:PORT][/SERVICE]]"),
    *("file:PATH", "cmd:COMMAND", "notify", "none"),
)
_OUTPUT_BYTES = 2048
_LENIENCY: dict[Failure | None, int] = {Failure.TIMEOUT: 1, Failure.SLOW_RESPONSE: 2, Failure.RATE_LIMITED: 3}


class NoProbe(Probe):
    """The check `none`."""

    async def _ask(self) -> Answer:
        return Answer(True)


class AllProbe(Probe):
    """Runs several checks concurrently and reports the most serious failure."""

    def __init__(self, probes: Sequence[Probe], timeout_s: float) -> None:
        super().__init__(timeout_s)
        self._probes = probes

    def with_timeout(self, timeout_s: float) -> Probe:
        return AllProbe([probe.with_timeout(timeout_s) for probe in self._probes], timeout_s)

    async def ask(self) -> Answer:
        answers = await asyncio.gather(*(probe.ask() for probe in self._probes))
        failed = (answer for answer in answers if not answer.ok)
        # A slow or rate-limited check may be excused, so it must not hide another failure.
        return min(failed, key=lambda answer: _LENIENCY.get(answer.failure, 0), default=answers[0])

    def close(self) -> None:
        for probe in self._probes:
            probe.close()


class FileProbe(Probe):
    """The check `file:PATH`."""

    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__(timeout_s)
        self._path = path

    async def _ask(self) -> Answer:
        try:
            # In a thread, because a network file system may hang.
            await asyncio.to_thread(os.stat, self._path)
        except FileNotFoundError:
            return Answer(False, f"there is no file {os.path.abspath(self._path)}")
        except OSError as error:
            return Answer(False, f"{os.path.abspath(self._path)}: {(error.strerror or str(error)).lower()}")
        return Answer(True)


class CommandProbe(Probe):
    """The check `cmd:COMMAND`. The reason of a failure includes the last line of the command's output. After the
    timeout, the command's process group is killed."""

    def __init__(self, command: str, timeout_s: float, children: Children) -> None:
        super().__init__(timeout_s)
        self._command = command
        self._children = children

    async def _ask(self) -> Answer:
        with memory_file() as output:  # A pipe would block the command when full.
            try:
                child = self._children.start(
                    [SHELL, "-c", self._command],
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            except CommandNotStarted as error:
                return Answer(False, str(error))
            try:
                status = await asyncio.shield(child.exited)
            finally:
                child.signal_group(signal.SIGKILL)
            if status == 0:
                return Answer(True)
            reason = f"exit status {status}" if child.killed_by is None else f"killed by {child.killed_by}"
            last_line = _last_line(output)
            return Answer(False, f"{reason}: {last_line}" if last_line else reason)

    def _timeout_reason(self) -> str:
        return f"the check command did not exit within {self._timeout_s:g} s and was killed"


def make_probe(
    check: str,
    address: str,
    timeout_s: float,
    children: Children,
    *,
    watchdog_s: float = 0.0,
    verify: bool = True,
    forward: Callable[[bytes], None] | None = None,
    target: CheckTarget = AS_ANNOUNCED,
) -> Probe:
    """Returns the probe for `check` on the instance at `address`. Raises InvalidCheck.

    If `verify` is true, an HTTPS check requires a trusted certificate. `watchdog_s` and `forward` apply only to the
    `notify` check; see NotifyProbe.
    """
    if len(checks := split_checks(check)) > 1:
        if unsupported := next((part for part in checks if part == "notify" or is_at_address(part)), ""):
            raise InvalidCheck(
                f"check {unsupported!r} cannot be one of several checks: tcp:HOST:PORT, http://… and others can"
            )
        return AllProbe(
            [make_probe(part, address, timeout_s, children, verify=verify, target=target) for part in checks],
            timeout_s,
        )
    if check == "notify":
        return NotifyProbe(watchdog_s, forward)
    if watchdog_s:
        raise InvalidCheck(f"--watchdog works only with check 'notify', not with {without_password(check)!r}")
    kind, _, rest = check.partition(":")
    if kind == "cmd" and rest.strip():
        return CommandProbe(rest, timeout_s, children)
    if kind == "file" and rest:
        return FileProbe(rest, timeout_s)
    return make_network_probe(check, address, timeout_s, verify=verify, target=target)


def is_at_address(check: str) -> bool:
    """Returns whether the check connects to the announced address."""
    return len(split_checks(check)) == 1 and (check in ("tcp", "grpc") or check.startswith(("/", "grpc:/")))


def make_network_probe(
    check: str, address: str, timeout_s: float, *, verify: bool = True, target: CheckTarget = AS_ANNOUNCED
) -> Probe:
    """Returns a probe that works from any host: a network check or `none`. Raises InvalidCheck for other checks."""
    kind, _, rest = check.partition(":")
    address = target.address or address
    if check == "none":
        return NoProbe(timeout_s)
    if check == "tcp":
        if target.is_forwarded:
            return ForwardedTcpProbe(address, timeout_s, target.forwarding)
        return TcpProbe(address, timeout_s)
    if check.startswith("/"):
        return HttpProbe(
            f"http://{address}{check}", timeout_s, host=target.host, fallback_host=target.fallback_host
        )
    try:
        if kind == "tcp":
            host, port = split_address(rest)
            is_same_host = is_loopback(host) or rest.rpartition(":")[0] == address.rpartition(":")[0]
            if is_same_host and target.forwarding and target.forwarding.container_port(port):
                return ForwardedTcpProbe(rest, timeout_s, target.forwarding)
            return TcpProbe(rest, timeout_s)
        if kind == "grpc":
            from kvstore.services.readiness.checks.grpc_probe import GrpcProbe

            other_address, _, service = rest.partition("/")
            return GrpcProbe(other_address or address, service, timeout_s)
    except InvalidInstance as error:
        raise InvalidCheck(f"check {check!r}: {error.reason}") from None
    if kind in ("http", "https") and rest.startswith("//") and len(rest) > 2:
        return HttpProbe(check, timeout_s, verify=verify, host=target.host)
    raise InvalidCheck(f"check {without_password(check)!r} is not one of: {', '.join(KINDS)}")


def _last_line(output: IO[bytes]) -> str:
    size = output.seek(0, os.SEEK_END)
    output.seek(max(0, size - _OUTPUT_BYTES))
    lines = output.read().decode("utf-8", "replace").split("\n")
    return next((line.strip()[:200] for line in reversed(lines) if line.strip()), "")
