"""Finds Podman's socket, which `kvctl up` uses while Docker's is absent, and tells the operator about it.

The supervisor imports this module, so it imports little.
"""

import os

ROOTFUL_SOCKET = "/run/podman/podman.sock"


def find_engine() -> str:
    """Returns the URL of this user's Podman, or "" if its socket is absent or this user may not use it."""
    user_id = os.geteuid()
    runtime_directory = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{user_id}"
    path = f"{runtime_directory}/podman/podman.sock" if user_id else ROOTFUL_SOCKET
    return f"unix://{path}" if os.access(path, os.R_OK | os.W_OK) else ""


def warnings(url: str, *, is_first_start: bool) -> list[str]:
    """Returns the warnings for a host that has no other engine. `url` is a result of find_engine()."""
    if url and not is_first_start:  # The directory does not record whether an earlier run used Podman.
        return [
            "Podman's labeled containers are served, because Docker's socket is absent; pass "
            f"`--engine {url}` to `kvctl up` to confirm this, or `--engine none` to ignore them"
        ]
    if not url and _is_installed():
        systemctl = "systemctl --user" if os.geteuid() else "systemctl"
        return [
            "no container is served, because Podman's socket is off; run "
            f"`{systemctl} enable --now podman.socket`, or pass `--engine none` to `kvctl up`"
        ]
    return []


def _is_installed() -> bool:
    return any(os.access(os.path.join(directory, "podman"), os.X_OK) for directory in os.get_exec_path())
