"""The server: `kvstore`, with etcd's flags, readiness lines and exit statuses.

0 after --help and --version; 2 for a command line that cannot be read; 1 for a start that failed and for a
member that had to stop; ended by the signal itself after SIGTERM or SIGINT, as etcd ends.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.member.server.process import lazy_imports

if TYPE_CHECKING:
    from kvstore.member.server.startup.data_directory import Predecessor
    from kvstore.member.settings.config import Config
    from kvstore.member.settings.data_dir import DataDir


def main(arguments: Sequence[str] | None = None) -> int:
    if arguments is None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C before there is anything to stop: no traceback
        lazy_imports.defer()
    words = list(sys.argv[1:] if arguments is None else arguments)
    # Flags may come before "start", as with etcd.
    if words[:1] in (["gateway"], ["grpc-proxy"]) and "start" in words:
        words.remove("start")
        words.insert(1, "start")
    if words[:1] == ["gateway"]:
        from kvstore.relay.gateway import gateway

        gateway.main(words[1:], prog_name="kvstore gateway")  # ends the process
    if words[:1] == ["grpc-proxy"]:
        from kvstore.relay.command import grpc_proxy

        grpc_proxy.main(words[1:], prog_name="kvstore grpc-proxy")  # ends the process
    from kvstore import log
    from kvstore.member.settings import config
    from kvstore.member.settings.values import ConfigError, FlagError

    if any(word in ("-h", "-help", "--help") for word in words):
        from kvstore.member.settings.help import usage

        return _print(usage())
    if any(word in ("-version", "--version") for word in words):
        return _print(version_lines())
    try:
        settings = config.load(words, os.environ)
        log.configure(settings.log_level, settings.log_format, settings.log_outputs, settings.log_rotation)
    except FlagError as error:
        print(f"{error}\nkvstore --help lists the flags.", file=sys.stderr)
        return 2
    except (ConfigError, OSError) as error:
        log.configure("info")
        log.fatal("failed to start", error=_words(error))
        log.close()
        return 1
    return _serve(settings)


def _words(problem: Exception) -> str:
    if isinstance(problem, OSError):
        return f"cannot write the log to {problem.filename}: {problem.strerror}"
    return str(problem)


def _print(text: str) -> int:
    """Prints the text. The reader may close the pipe early, as in `kvstore --help | head -1`."""
    try:
        print(text, flush=True)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for the flush at the end
    return 0


def _serve(settings: Config) -> int:
    if not settings.may_use_tls:
        lazy_imports.import_event_loop_without_tls()
    # After the flags are known good: --help starts no machinery.
    from kvstore import log
    from kvstore.member.server.fatal import MemberFailed, Rehearsed, StartAnew
    from kvstore.member.server.member import run

    for notice in settings.notices:
        log.warn(notice.message, setting=notice.setting, reason=notice.reason)
    try:
        ended_by = run(settings, _take_over_etcd)
    except MemberFailed as error:
        log.fatal("failed to start", error=str(error))
        log.close()
        if error.advice:
            print(f"\n{error.advice}", file=sys.stderr)
        return 1
    except Rehearsed as report:
        log.close()
        return _print(str(report))
    except StartAnew:
        log.close()
        os.execv(sys.executable, sys.orig_argv)
    log.close()
    if ended_by and os.getpid() != 1:
        signal.signal(ended_by, signal.SIG_DFL)
        os.kill(os.getpid(), ended_by)
    return 0


def _take_over_etcd(settings: Config) -> tuple[DataDir, Predecessor | None]:
    """Opens a data directory with etcd's files."""
    from kvstore.backup.etcd_directory import open_beside  # imports a lot that is rarely needed

    return open_beside(settings)


def version_lines() -> str:
    import platform

    from kvstore.version import COMPILED, ETCD_VERSION, VERSION

    build = "compiled" if COMPILED else "not compiled; installed with a C compiler, it is up to twice as fast"
    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    return "\n".join(
        (
            f"etcd Version: {ETCD_VERSION}",
            f"Git SHA: kvstore-{VERSION}",
            f"Go Version: none (Python {platform.python_version()}, {build})",
            f"Go OS/Arch: {platform.system().lower()}/{machine}",
        )
    )


if __name__ == "__main__":
    sys.exit(main())
