"""The files through which kvstore's systemd units learn about each other. Their sandboxes can all see these paths."""

from pathlib import Path

from kvstore.shared.path_checks import is_symlink

IDENTITIES = Path("/run/kvstore-up")
EXTERNAL_MARKER = "external"
"""Exists in IDENTITIES if `kvctl up` uses the operator's endpoints, and so will never have identities to share."""
SNAPSHOT_FAILED = Path("/run/kvstore-backup/failed")
CONFIGURATION = Path("/etc/systemd/system")


def is_enabled(unit: str) -> bool:
    return any(is_symlink(wants / unit) for wants in CONFIGURATION.glob("*.wants"))
