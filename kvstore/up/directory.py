"""The directory of `kvctl up`, whose contents decide which parts run and how they connect. layout.py lists them."""

import os
from pathlib import Path
lazy import fcntl

from kvstore.certs.names import CertsError
from kvstore.shared.context_file import UP_FILE
from kvstore.up import layout
from kvstore.up.files import HostFiles

DEFAULT_PATH = os.path.dirname(UP_FILE)


class HostDirectory:
    """The directory at `path`, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.files = HostFiles(path)
        self.member_data = path / layout.MEMBER_DATA
        self.proxy_state = path / layout.PROXY_STATE
        self.context_file = path / layout.CONTEXT
        self.lock_file = path / layout.LOCK
        self.setup_marker = path / layout.SETUP_MARKER

    def lock(self) -> int:
        """Creates the directory, and returns a file descriptor that locks it. Raises CertsError and OSError."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self.lock_file, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise CertsError(
                f"another `kvctl up` is using {self.path}: stop it, or choose another --dir"
            ) from None
        return descriptor
