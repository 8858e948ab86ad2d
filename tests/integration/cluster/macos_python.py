"""Stands in for the Python interpreter of macOS: hides what only Linux has, then runs `-c CODE` or `-m MODULE`.

Child processes use this wrapper too. Each sync appends "full INODE" or "plain INODE" to the file $SYNCS, and
F_FULLFSYNC fails while the file $SYNCS.fail exists. On macOS itself, nothing is hidden.
"""

import errno
import fcntl
import os
import re
import runpy
import select
import socket
import sys
import sysconfig
import time
import types

LINUX_ONLY = {
    os: "fdatasync|posix_f.*|RWF_.*|O_(DIRECT|TMPFILE|NOATIME|PATH)|sched_[gs]et(affinity|scheduler|param)|SCHED_BATCH"
    "|pipe2|eventfd.*|memfd_create|pidfd_open|splice|copy_file_range|.*xattr|getrandom|waitid",
    socket: "SOCK_(NONBLOCK|CLOEXEC)|SO_(PASSCRED|PEERCRED)|SCM_CREDENTIALS|MSG_MORE"
    "|TCP_(KEEPIDLE|USER_TIMEOUT|INFO|CORK|QUICKACK)",
    select: "epoll",
    time: "CLOCK_BOOTTIME",
}
SYNCS = os.environ["SYNCS"]
IS_MACOS = sys.platform == "darwin"
real_fcntl, real_fsync = fcntl.fcntl, os.fsync


def hide_linux():
    sysconfig.get_config_vars()  # caches the variables, whose lookup depends on sys.platform
    sys.platform = "darwin"
    sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
    fcntl.F_FULLFSYNC = 51
    os.process_cpu_count = os.cpu_count
    for module, pattern in LINUX_ONLY.items():
        for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
            delattr(module, name)
    sys.addaudithook(hide_files)


def hide_files(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def record(kind, descriptor):
    with open(SYNCS, "a") as file:
        file.write(f"{kind} {os.fstat(descriptor).st_ino}\n")


def recording_fcntl(descriptor, command, *arguments):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(descriptor, command, *arguments)
    if os.path.exists(f"{SYNCS}.fail"):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    record("full", descriptor)
    return real_fcntl(descriptor, command) if IS_MACOS else real_fsync(descriptor)


def recording_fsync(descriptor):
    record("plain", descriptor)
    real_fsync(descriptor)


if __name__ == "__main__":
    if not IS_MACOS:
        hide_linux()
    fcntl.fcntl, os.fsync = recording_fcntl, recording_fsync
    sys.executable = os.environ["MACOS_PYTHON"]
    start = next(at for at, word in enumerate(sys.argv) if word in ("-c", "-m"))
    option, target, *rest = sys.argv[start:]
    sys.argv = [option, *rest]
    if option == "-m":
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        exec(target, {"__name__": "__main__"})
