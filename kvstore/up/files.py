"""Reads and writes the files with which a host follows its cluster. layout.py describes them.

Invariant: after a crash, every certificate matches its key. Operations raise CertsError and OSError.
"""

import contextlib
import fcntl
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

lazy import yaml

from kvstore.certs.names import CertsError
from kvstore.client import contexts
from kvstore.shared.certs_layout import CA_CERT
from kvstore.shared.disk_sync import sync_directory
from kvstore.shared.path_checks import exists, is_dir, is_symlink
from kvstore.shared.system.durable import move_into_place, unused_path, write_file
from kvstore.up import layout
from kvstore.up.kinds import identify
from kvstore.up.managed.state import HostState

_FORMER_LOG = "former-log-"


class HostFiles:
    """The files in the directory of `kvctl up` at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self, name: str) -> str:
        """Returns a file's text, or "" if the file does not exist."""
        return layout.read_text(self.path, name)

    def write(self, name: str, text: str) -> None:
        """Replaces a file unless it already has this text, so that its readers reload only real changes."""
        if self.read(name) != text:
            write_file(self.path / name, text.encode(), keep_owner=True)

    def write_object(self, name: str, content: Mapping[str, Any]) -> None:
        self.write(name, json.dumps(content, indent=2, sort_keys=True) + "\n")

    def remove(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Excludes other processes while the block compares or replaces the state together with the endpoints. The
        block must not await anything."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @property
    def has_member_data(self) -> bool:
        return exists(self.path / layout.MEMBER_DATA / "member")

    def secret(self) -> str:
        """Returns the cluster's secret, which only member hosts have."""
        return (self.path / layout.CLUSTER_SECRET).read_text().strip()

    def state(self) -> HostState:
        """Returns the content of host.json. All fields are empty if the file does not exist."""
        path = self.path / layout.STATE
        if not exists(path):
            return HostState("")
        content = layout.read_object(self.path, layout.STATE)
        if content.get("format") != layout.FORMAT or "cluster" not in content:
            raise CertsError(
                f"{path} does not have format {layout.FORMAT}: install the release that wrote it"
            )
        return HostState(
            **{each.name: content[each.name] for each in fields(HostState) if each.name in content}
        )

    def write_state(self, state: HostState) -> None:
        self.write_object(layout.STATE, {"format": layout.FORMAT, **asdict(state)})

    def identity(self, name: str) -> Path:
        """Returns the certificate directory of an identity, such as "host", "proxy", "admin" or "member"."""
        return self.path / layout.IDENTITY / name

    def keys(self) -> dict[str, str]:
        """Returns the private key of each identity, as PEM."""
        return {path.parent.name: path.read_text() for path in self.path.glob(f"{layout.IDENTITY}/*/*.key")}

    def write_identities(
        self, keys: Mapping[str, str], certificates: Mapping[str, str], trusted: str
    ) -> None:
        """Replaces all identities atomically with those in `certificates`. All values are PEM."""
        new = self.path / f".{layout.IDENTITY}-{os.urandom(4).hex()}"
        new.mkdir(0o700)
        for name, certificate in certificates.items():
            (new / name).mkdir(0o700)
            stem = "member" if name == "member" else "client"
            for file, text in ((f"{stem}.key", keys[name]), (f"{stem}.crt", certificate), (CA_CERT, trusted)):
                write_file(new / name / file, text.encode())
        (new / "link").symlink_to(new.name)
        sync_directory(new)
        current = self.path / layout.IDENTITY
        if is_dir(current) and not is_symlink(current):  # A copy of the directory has resolved the link.
            current.rename(f"{new}-old")
        move_into_place(str(new / "link"), current)
        for old in self.path.glob(f".{layout.IDENTITY}-*"):
            if old != new:
                shutil.rmtree(old, ignore_errors=True)

    def write_trusted(self, trusted: str) -> None:
        """Gives every identity these CA certificates."""
        for name in os.listdir(self.path / layout.IDENTITY):
            self.write(f"{layout.IDENTITY}/{name}/{CA_CERT}", trusted)

    def endpoints(self) -> list[str]:
        return self.read(layout.ENDPOINTS).replace(",", " ").split()

    def write_endpoints(self, endpoints: Iterable[str]) -> None:
        """Saves the members' client URLs for the parts and in the context."""
        text = ",".join(sorted(set(endpoints)))
        self.write(layout.ENDPOINTS, f"{text}\n")
        self.write_context(text)

    def write_context(self, endpoints: str) -> None:
        """Saves the kvctl context `up`, with the host's most privileged identity. Other contexts are kept."""
        # The paths are relative, so that they are valid both inside and outside of a container.
        certs = os.path.relpath(identify(self.path).operator_identity(), self.path)
        try:
            file = contexts.load(str(self.path / layout.CONTEXT))
        except ValueError as error:
            raise CertsError(f"{error}; correct or delete the file") from None
        if file.contexts.get("up") != (context := {"endpoints": endpoints, "certs-dir": certs}):
            content = {"current-context": file.current or "up", "contexts": file.contexts | {"up": context}}
            self.write(layout.CONTEXT, yaml.safe_dump(content, sort_keys=False))

    def set_member_data_aside(self) -> Path | None:
        """Renames the data of a member that has stopped. Returns the new path, or None if there is no data."""
        with contextlib.suppress(OSError):  # A log disk that has failed must not prevent a recovery.
            _vacate_log_directory(self.path / layout.MEMBER_DATA / layout.LOG_IN_DATA)
        data = str(self.path / layout.MEMBER_DATA)
        aside = unused_path(f"{data}.{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
        with contextlib.suppress(FileNotFoundError):
            move_into_place(data, aside)
            return Path(aside)
        return None


def is_log_set_aside(path: Path) -> bool:
    """Returns whether a path is the directory into which a former member's log was moved on a log disk."""
    return path.name.startswith(_FORMER_LOG)


def _vacate_log_directory(link: Path) -> None:
    """Moves a log that KVSTORE_WAL_DIR has put on another disk into a subdirectory, so that the next member can use
    that variable too. After every step, `link` leads to the complete log, and a repetition finishes the move."""
    if not is_symlink(link):
        return
    if not is_log_set_aside(log := link.resolve()):
        log /= f"{_FORMER_LOG}{link.lstat().st_mtime_ns}"
        log.mkdir(0o700, exist_ok=True)
        for file in log.iterdir():
            file.unlink()
        for segment in log.parent.glob("*.wal"):
            (log / segment.name).hardlink_to(segment)
        sync_directory(log)
        sync_directory(log.parent)
        (new_link := link.with_suffix(".new")).unlink(missing_ok=True)
        new_link.symlink_to(log)
        move_into_place(str(new_link), link)
    for segment in log.glob("*.wal"):
        if exists(original := log.parent / segment.name) and original.samefile(segment):
            original.unlink()
    sync_directory(log.parent)
