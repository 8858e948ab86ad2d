"""Starts members and other programs in a machine's network namespace, optionally with a fake wall clock."""

import ctypes
import os
import shutil
import struct
import subprocess
from functools import partial
from pathlib import Path

from tests.support.forked import Forked
from tools.launcher.programs import KVSTORE, clean_environment

CLONE_NEWNET = 0x40000000


def start_program(command, namespace_pid, log_path):
    """Starts a program in the network namespace of the process `namespace_pid`, and returns its Popen."""
    with log_path.open("ab") as log:
        return subprocess.Popen(
            ["nsenter", f"--net=/proc/{namespace_pid}/ns/net", *command],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=clean_environment(),
        )


def start_member(flags, namespace_pid, log_path):
    """Starts kvstore like start_program(), but forks it from a process that has already imported it (Forked). The
    member's wall clock can be set if that process has preloaded the library from build_clock_library()."""
    clock = clock_path(log_path)
    if not clock.exists():
        clock.write_bytes(bytes(8))
    return Forked(
        [*KVSTORE, "--slow-leader-transfer=true", *flags],
        log_path,
        {},
        partial(_enter_namespace, namespace_pid, clock),
    )


def _enter_namespace(namespace_pid, clock):
    descriptor = os.open(f"/proc/{namespace_pid}/ns/net", os.O_RDONLY)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")
    os.close(descriptor)
    if hasattr(libc, "follow_clock") and libc.follow_clock(bytes(clock)):
        raise OSError("the clock cannot be set")


def build_clock_library(folder):
    """Compiles clock.c, and returns the path of the library, or None if there is no C compiler."""
    compiler, library = shutil.which("cc"), folder / "clock.so"
    if compiler is None:
        return None
    source = Path(__file__).parent / "clock.c"
    subprocess.run([compiler, "-shared", "-fPIC", "-O2", "-o", library, source, "-ldl"], check=True)
    return library


def clock_path(log_path):
    """Returns the path of the file with the wall clock offset, in seconds, of the member that has this log."""
    return log_path.with_suffix(".clock")


def set_clock(path, offset_s):
    with path.open("r+b") as file:
        file.write(struct.pack("q", offset_s))
