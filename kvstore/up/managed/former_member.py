"""Removes a member's secrets from a host that no longer has a member, and reports those that must stay.

Invariant: only what a member host also has is deleted. The old data may contain writes that a recovery has lost, and
backups may need a replaced secret or the operator's archive keys. Operations raise CertsError and OSError.
"""

from kvstore.shared.path_checks import exists
from kvstore.up import layout
from kvstore.up.files import HostFiles, is_log_set_aside

_COPIES = (layout.CLUSTER_SECRET, layout.RECORDS_COPY, layout.ARCHIVE_SEEN, layout.ARCHIVE)
"""The files that every member host has. The last one marks a former member, so an interrupted removal continues."""
_KEPT = (f"{layout.MEMBER_DATA}.*", f"{layout.CLUSTER_SECRET}.*", layout.ARCHIVE_KEY, layout.SNAPSHOTS)


def delete_secrets(files: HostFiles) -> bool:
    """Deletes the copies of the member hosts' secrets, and returns whether there were any. The caller has just heard
    from a quorum that this host is a plain one."""
    if not exists(files.path / layout.ARCHIVE):
        return False
    secret = files.read(layout.CLUSTER_SECRET).strip()
    if other_keys := [key for key in files.read(layout.ARCHIVE_KEY).split() if key != secret]:
        files.write(layout.ARCHIVE_KEY, "".join(f"{key}\n" for key in other_keys))
    else:
        files.remove(layout.ARCHIVE_KEY)
    for name in _COPIES:
        files.remove(name)
    return True


def warnings(files: HostFiles) -> list[str]:
    """Returns a warning if a managed host without a member still has a member's data or keys."""
    state = files.state()
    if not state.id or state.member:
        return []
    names = sorted(path.name for pattern in (*_COPIES, *_KEPT) for path in files.path.glob(pattern))
    if not names:
        return []
    logs = filter(is_log_set_aside, ((files.path / name / layout.LOG_IN_DATA).resolve() for name in names))
    # This is not an `rm` command, because a line break within a path would make that command delete too much.
    return [
        f"this host has no member, but {files.path} still has a member's data or keys. Once the cluster has all the "
        "data that you need, and you have the keys of your backups elsewhere, delete: "
        + ", ".join([*names, *map(str, logs)])
    ]
