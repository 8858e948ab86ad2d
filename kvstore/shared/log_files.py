"""Rotation of log files, as in etcd with --enable-log-rotation. A full kvstore.log is renamed to
kvstore-2026-01-31T12-00-00.000.log, and a new kvstore.log is started."""

import json
import logging
import os
import re
import time
from dataclasses import asdict, dataclass
lazy import gzip
lazy import shutil


@dataclass(frozen=True)
class Rotation:
    """The settings of log rotation, with the field names of etcd's JSON configuration."""

    maxsize: int = 100  # MB
    maxage: int = 0  # days to keep a rotated file; 0 keeps it forever
    maxbackups: int = 0  # number of rotated files to keep; 0 keeps all
    localtime: bool = False  # file names have local time, not UTC
    compress: bool = False

    @classmethod
    def parse(cls, text: str) -> Rotation:
        """Parses etcd's JSON. Raises ValueError."""
        try:
            config = json.loads(text)
        except ValueError as error:
            raise ValueError(f"{text} is not JSON: {error}") from None
        defaults = asdict(cls())
        if not isinstance(config, dict) or not config.keys() <= defaults.keys():
            raise ValueError(f"{text} must be a JSON object with only the fields {', '.join(defaults)}")
        for name, value in config.items():
            if type(value) is not type(defaults[name]) or value < 0:
                raise ValueError(f"{name} cannot be {json.dumps(value)}")
        return cls(**{**config, "maxsize": config.get("maxsize") or cls.maxsize})


class RotatingFile(logging.FileHandler):
    """A log handler that rotates its file at a size limit, and compresses and deletes old files."""

    def __init__(self, path: str, rotation: Rotation) -> None:
        super().__init__(path, "a", encoding="utf-8")
        self._rotation = rotation
        self._stem, self._extension = os.path.splitext(self.baseFilename)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if self._is_full(record):
                self._rotate()
        except Exception:
            self.handleError(record)
        super().emit(record)

    def _is_full(self, record: logging.LogRecord) -> bool:
        if self.stream is None:
            self.stream = self._open()
        size = self.stream.tell()
        return size > 0 and size + len(self.format(record)) + 1 > self._rotation.maxsize << 20

    def _rotate(self) -> None:
        self.close()
        now = time.time()
        moment = (time.localtime if self._rotation.localtime else time.gmtime)(now)
        stamp = f"{time.strftime('%Y-%m-%dT%H-%M-%S', moment)}.{int(now % 1 * 1000):03d}"
        rotated_path = f"{self._stem}-{stamp}{self._extension}"
        os.rename(self.baseFilename, rotated_path)
        self.stream = self._open()
        if self._rotation.compress:
            _compress(rotated_path)
        self._remove_old(now)

    def _remove_old(self, now: float) -> None:
        """Deletes rotated files of this log that are too old or too many, and no other files."""
        directory, stem = os.path.split(self._stem)
        stamp = r"-\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}"
        pattern = re.compile(re.escape(stem) + stamp + re.escape(self._extension) + r"(\.gz)?")
        newest_first = sorted(
            (name for name in os.listdir(directory) if pattern.fullmatch(name)), reverse=True
        )
        for index, name in enumerate(newest_first):
            path = os.path.join(directory, name)
            is_old = self._rotation.maxage and now - os.stat(path).st_mtime > self._rotation.maxage * 86400
            if is_old or (self._rotation.maxbackups and index >= self._rotation.maxbackups):
                os.unlink(path)


def _compress(path: str) -> None:
    with open(path, "rb") as source, gzip.open(path + ".gz", "wb") as target:
        shutil.copyfileobj(source, target)
    os.unlink(path)
