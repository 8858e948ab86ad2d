"""The built-in proxy's access log, which has one JSON object per request."""

import contextlib
import json
import logging
import sys
import time
from typing import TYPE_CHECKING
lazy from logging import handlers

from kvstore.catalog.instance import format_time
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.messages import text

if TYPE_CHECKING:
    from logging.handlers import WatchedFileHandler

log = logging.getLogger(__name__)


class AccessLog:
    """Appends to a file, and reopens it after logrotate has moved it. A write error never fails a request."""

    def __init__(self, path: str) -> None:
        """`path` is "-" for standard output. Raises OSError if the file cannot be opened."""
        self._path = path
        self._file = None if path == "-" else _open(path)
        self._is_failing = False

    def write(self, exchange: Exchange, took_s: float, service: str) -> None:
        request = exchange.request
        entry = {
            "time": format_time(time.time_ns() // 1_000_000),
            "client": exchange.peer.ip,
            "method": request.method,
            "host": text(request.authority),
            "target": text(request.target),
            "status": exchange.status,
            "duration_ms": round(took_s * 1000, 3),
            "service": service,
            "instance": exchange.instance_id,
            "user_agent": text(request.headers.get(b"user-agent", b"")),
        }
        try:
            if self._file is not None:
                if self._file.stream is None:  # The handler gives up after one failure to reopen the file.
                    self._file = _open(self._path)
                self._file.reopenIfNeeded()
            stream = sys.stdout if self._file is None else self._file.stream
            print(json.dumps(entry, separators=(",", ":")), file=stream, flush=True)
        except OSError as error:
            if not self._is_failing:
                log.warning("cannot write the access log %s: %s", self._path, error.strerror)
            self._is_failing = True
        else:
            self._is_failing = False

    def close(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):  # write() has reported it
                self._file.close()


def _open(path: str) -> WatchedFileHandler:
    return handlers.WatchedFileHandler(path, encoding="ascii")
