"""Keeps an archive, a log or a host's directory off the disk that lies under the mount point of a missing volume,
and keeps backups off the file system that is deleted with a container.

No function accesses a mounted file system that does not lead to the archive, because its server may hang.
"""

import contextlib
import errno
import os
import re
import time
from pathlib import Path

_POLL_S = 1.0
_LINKS_MAX = 40  # Linux follows no more symbolic links in one path.
_MOUNTS = "/proc/self/mounts"
_MAIN_COMMAND = "/proc/1/cmdline"
_SYSTEM_PARTITIONS = {Path("/opt"), Path("/srv"), Path("/var")}
_CONTAINER_MARKERS = ("/.dockerenv", "/run/.containerenv")
_OWN_PROGRAM = re.compile(rb"(^|\0)([^\0 ]*/)?(kvstore|kvctl|etcd|up/supervisor\.py)\0")  # a whole argument
REQUIRE_VOLUMES = "_KVSTORE_REQUIRE_VOLUMES"
"""The variable with which kvstore-up.service turns on require_volume(). That unit runs as root, so no permission keeps
it from writing under the mount point of a missing volume."""


def require_persistent(path: str) -> None:
    """Raises OSError if the path would be deleted with the container that runs kvstore. A container whose main process
    is another program, such as systemd or a developer's shell, is not recreated for an upgrade of kvstore."""
    try:
        is_ours = any(map(os.path.exists, _CONTAINER_MARKERS)) and _OWN_PROGRAM.search(
            Path(_MAIN_COMMAND).read_bytes()
        )
    except OSError:
        return
    if is_ours and not _read_table(_MOUNTS).keys() & _ancestors(path)[:-1]:
        raise OSError(
            errno.ENODEV,
            "the directory is on the container's own file system, which an upgrade deletes; mount a volume there, as "
            "with `docker run -v` or `volumes` in Compose",
            path,
        )


def require_mounted(path: str, table: str = "/etc/fstab") -> None:
    """Raises OSError if the path is on a volume that is listed in the table, but is not mounted. Only volumes below
    the one that now holds the path count. It also calls require_persistent()."""
    require_persistent(path)
    ancestors, mounted = _ancestors(path), _read_table(_MOUNTS)
    unrelated = mounted.keys() - {*ancestors, *Path(path).parents}
    listed = {_resolve(point, unrelated): options for point, options in _read_table(table).items()}
    for directory in ancestors:
        if os.path.ismount(directory):
            return
        if directory in listed:
            # ismount() cannot recognize a bind mount within one file system. Other entries of the kernel's table prove
            # nothing, because systemd's sandbox binds directories onto themselves.
            if listed[directory] & {"bind", "rbind"} and directory in mounted:
                return
            raise OSError(errno.ENODEV, f"the volume {directory} of {table} is not mounted", path)


def require_volume(path: str) -> None:
    """Raises OSError if kvstore-up.service must not create this directory, because it would be on the system's disk.
    The state directory and each ReadWritePaths= entry count as volumes, because systemd mounts them."""
    if not os.environ.get(REQUIRE_VOLUMES) or os.path.isdir(path):
        return
    require_mounted(path)
    ancestors, mounted = _ancestors(path), _read_table(_MOUNTS)
    parent = next(filter(os.path.isdir, ancestors))
    volumes = mounted.keys() & ancestors[:-1]
    if parent not in mounted and not os.listdir(parent):  # It looks like a mount point.
        volumes -= _SYSTEM_PARTITIONS
    if not volumes:
        raise OSError(errno.ENODEV, "the directory does not exist: mount its volume, or create it", path)


def wait_until_mounted(path: str) -> None:
    """Blocks until a member may create the root directory of an archive at this path."""
    while True:
        with contextlib.suppress(OSError):
            require_mounted(path)
            return require_volume(path)
        time.sleep(_POLL_S)


def create_root(path: str) -> None:
    """Creates the root directory of an archive, unless it exists. Raises OSError."""
    require_mounted(path)
    os.makedirs(path, mode=0o700, exist_ok=True)


def _ancestors(path: str) -> list[Path]:
    """Returns the path without symbolic links, followed by its parents up to /."""
    real_path = Path(os.path.realpath(path))
    return [real_path, *real_path.parents]


def _read_table(table: str) -> dict[Path, set[str]]:
    """Returns the options of each mount point in a file with the format of fstab, or {} if it cannot be read."""
    options = {}
    with contextlib.suppress(OSError):
        for fields in map(bytes.split, Path(table).read_bytes().splitlines()):
            if len(fields) >= 4 and not fields[0].startswith(b"#") and fields[1].startswith(b"/"):
                point = re.sub(rb"\\([0-3][0-7]{2})", lambda octal: bytes([int(octal[1], 8)]), fields[1])
                options[Path(os.fsdecode(point))] = set(os.fsdecode(fields[3]).split(","))
    return options


def _resolve(path: Path, avoided: set[Path]) -> Path | None:
    """Returns the path without symbolic links, or None if it loops or leads through an avoided directory."""
    resolved, names, links = Path("/"), list(path.parts), 0
    while names:
        step = Path(os.path.normpath(resolved / names.pop(0)))
        if step in avoided or links > _LINKS_MAX:
            return None
        try:
            names[:0] = step.readlink().parts
            links += 1
        except OSError:
            resolved = step
    return resolved
