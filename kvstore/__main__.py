"""The entry point of the server, `kvstore`, which has etcd's flags, readiness lines and exit statuses.

The exit status is 0 after --help and --version, 2 for an invalid command line, and 1 if startup failed or the member
had to stop. After SIGTERM or SIGINT, the process terminates through that signal, as etcd does.
"""

import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING
lazy import platform

lazy from kvstore import log
lazy from kvstore.backup.etcd_directory import open_beside
lazy from kvstore.cli.main import COMMANDS
lazy from kvstore.cli.process import tell_terminal
lazy from kvstore.member.server.fatal import DryRunFinished, MemberFailed, RestartRequested
lazy from kvstore.member.server.member import run
lazy from kvstore.member.settings import config
lazy from kvstore.member.settings.help import usage
lazy from kvstore.member.settings.values import ConfigError, FlagError
lazy from kvstore.relay.command import grpc_proxy
lazy from kvstore.relay.gateway import gateway
lazy from kvstore.version import COMPILED, ETCD_VERSION, VERSION

if TYPE_CHECKING:
    from kvstore.member.server.startup.data_directory import Predecessor
    from kvstore.member.settings.config import Config
    from kvstore.member.settings.data_dir import DataDir


def main(arguments: Sequence[str] | None = None) -> int:
    if arguments is None:
        # PYTHON_LAZY_IMPORTS may be set for an application. Reflection lists only the services that are imported, and
        # a module that is loaded after an upgrade of the files would belong to another release.
        sys.set_lazy_imports("normal")
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # An early Ctrl-C should not print a traceback.
        _use_utf8()
    argv = list(sys.argv[1:] if arguments is None else arguments)
    if sys.platform == "win32":
        print("kvstore does not run on Windows: run it in WSL or in a container", file=sys.stderr)
        return 1
    # Flags may come before "start", as with etcd.
    if argv[:1] in (["gateway"], ["grpc-proxy"]) and "start" in argv:
        argv.remove("start")
        argv.insert(1, "start")
    if argv[:1] == ["gateway"]:
        gateway.main(argv[1:], prog_name="kvstore gateway")  # exits the process
    if argv[:1] == ["grpc-proxy"]:
        grpc_proxy.main(argv[1:], prog_name="kvstore grpc-proxy")  # exits the process

    if any(argument in ("-h", "-help", "--help") for argument in argv):
        return _print(usage())
    if any(argument in ("-version", "--version") for argument in argv):
        return _print(version_lines())
    try:
        settings = config.load(argv, os.environ)
        log.configure(settings.log_level, settings.log_format, settings.log_outputs, settings.log_rotation)
    except FlagError as error:
        print(f"{error}\nkvstore --help lists the flags.", file=sys.stderr)
        _suggest_kvctl(argv)
        return 2
    except (ConfigError, OSError) as error:
        log.configure("info")
        log.fatal("failed to start", error=_startup_error_text(error))
        log.close()
        return 1
    return _serve(settings)


def _use_utf8() -> None:
    """Makes redirected output UTF-8. In an ASCII locale, Python would write escapes that are invalid in a JSON log."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def _suggest_kvctl(argv: Sequence[str]) -> None:
    """Prints a hint on a terminal if the first argument is a command of kvctl."""
    if argv and argv[0] in COMMANDS:
        tell_terminal(f"Hint: kvstore is the server, and kvctl is its client: see `kvctl {argv[0]} --help`")


def _startup_error_text(error: Exception) -> str:
    if isinstance(error, OSError):
        return f"cannot write the log to {error.filename}: {error.strerror}"
    return str(error)


def _print(text: str) -> int:
    """Prints the text. The reader may close the pipe early, as in `kvstore --help | head -1`."""
    try:
        print(text, flush=True)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the flush at exit must not fail
    return 0


def _serve(settings: Config) -> int:
    for notice in settings.notices:
        log.warn(notice.message, setting=notice.setting, reason=notice.reason)
    try:
        stop_signal = run(settings, _take_over_etcd)
    except MemberFailed as error:
        log.fatal("failed to start", error=str(error))
        log.close()
        if error.advice:
            print(f"\n{error.advice}", file=sys.stderr)
        return 1
    except DryRunFinished as report:
        log.close()
        return _print(str(report))
    except RestartRequested:
        log.close()
        os.execv(sys.executable, sys.orig_argv)
    log.close()
    if stop_signal and os.getpid() != 1:  # PID 1 ignores signals for which it has no handler.
        signal.signal(stop_signal, signal.SIG_DFL)
        os.kill(os.getpid(), stop_signal)
    return 0


def _take_over_etcd(settings: Config) -> tuple[DataDir, Predecessor | None]:
    """Opens a data directory that contains etcd's files."""
    return open_beside(settings)


def version_lines() -> str:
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
