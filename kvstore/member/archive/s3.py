"""The Store for a bucket on Amazon S3 or a compatible server. obstore sends the requests and finds the credentials;
this module decides about timeouts and retries."""

import builtins
import contextlib
import math
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import timedelta
from itertools import chain
from typing import Any, BinaryIO, Final, NamedTuple, cast

import obstore
from obstore.exceptions import BaseError
from obstore.store import S3Store

from kvstore.member.archive.s3_errors import Failure, diagnose
from kvstore.member.archive.s3_settings import read_settings
from kvstore.member.archive.stores import HISTORY_NAME, NotFound, StoreFailed, reader
from kvstore.shared.backoff import Backoff

PART_BYTES: Final = 8 << 20
"""The part size of multipart uploads. Smaller files are sent in one request."""
FIRST_RANGE_BYTES: Final = 256 << 10
"""The size of a download's first range: enough for most segments, and cheap for a caller that only reads a header."""
STALL_S: Final = 30.0
"""A request fails after this many seconds without data from the server."""
SLOWEST_UPLOAD: Final = 16 << 10
"""The lowest upload rate, in bytes per second, that never times out. obstore does not report the progress of a request
body, and its read timeout includes the time to send that body."""
FIRST_CONTACT_S: Final = 3.0
"""The retry period, in seconds, for a server that has never responded. It is short, because its address may be
mistyped."""
FIRST_WAIT_S: Final = 0.1
LONGEST_WAIT_S: Final = 10.0
"""The wait between retries doubles from FIRST_WAIT_S to this many seconds."""

LIST_ATTEMPTS: Final = 3
"""A listing that proves incomplete is tried this many times, because the leader may just have added a file."""

_SMALL_BODY_BYTES: Final = 64 << 10
"""A request body up to this size gets no additional time for its upload."""
_RANGE_NOT_SATISFIABLE: Final = 416


class _RequestFailed(StoreFailed):
    def __init__(self, message: str, failure: Failure) -> None:
        super().__init__(message)
        self.failure = failure


class Bucket:
    """A Store under a prefix of an S3 bucket. See open_store for the arguments."""

    def __init__(self, url: str, retry_s: float, on_retry: Callable[[str], None] | None) -> None:
        self._settings = read_settings(url, os.environ)
        self._retry_s = retry_s
        self._on_retry = on_retry
        self._options = {"disable_bulk_delete": "true", **self._settings.options}
        self._clients: dict[tuple[int, bool], S3Store] = {}
        self._has_responded = False
        with self._errors("open", ""):
            self._client()

    def list(self, directory: str = "") -> list[tuple[str, int]]:
        # Listing level by level avoids the directory trees of other programs, which may be huge or have keys that
        # obstore rejects.
        files, directories = self._list_level(directory)
        for name in () if directory else directories:
            try:
                list_directory = self._list_level if HISTORY_NAME.fullmatch(name) else self._list_pages
                directory_files, _ = list_directory(name)
                files += directory_files
            except _RequestFailed as error:
                if error.failure.is_transient or HISTORY_NAME.fullmatch(name):
                    raise
        return [(path, size) for path, size in files if path.count("/") == 1]

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        remaining_parts = iter(parts)
        first_parts, size = [], 0
        while size < PART_BYTES and (part := next(remaining_parts, None)) is not None:
            first_parts.append(part)
            size += len(part)
        try:
            if size < PART_BYTES:
                self._put(path, b"".join(first_parts))
            else:
                self._put_multipart(path, chain(_pop_each(first_parts), remaining_parts))
        except _RequestFailed as error:
            # Object Lock requires checksums, but some compatible servers reject them, so they are sent on demand.
            wants_checksum = error.failure.status == 400 and "x-amz-checksum" in error.failure.reason
            if not wants_checksum or "checksum_algorithm" in self._options:
                raise
            self._options, self._clients = {**self._options, "checksum_algorithm": "SHA256"}, {}
            if size >= PART_BYTES:  # the parts have been consumed
                raise StoreFailed(f"{error}; the next attempt sends checksums") from None
            self._put(path, b"".join(first_parts))

    @contextlib.contextmanager
    def open(self, path: str) -> Iterator[BinaryIO]:
        download = _Download(self._client(), path)

        def with_retries[T](step: Callable[[], T]) -> T:
            try:
                return self._retrying("read", path, step)
            except _RequestFailed as error:
                if error.failure.code == "NoSuchKey":
                    raise NotFound(str(error)) from None
                raise
            except _ObjectReplaced:
                raise NotFound(
                    f"{self._settings.location(path)} was replaced while it was being read"
                ) from None

        with_retries(download.request)
        try:
            # Each read has its own retry period, so only time without progress counts.
            yield reader(lambda size: with_retries(lambda: download.read(size)))
        finally:
            download.close()

    def delete(self, path: str) -> None:
        try:
            self._retrying("delete", path, lambda: obstore.delete(self._client(), path))
        except _RequestFailed as error:
            if error.failure.code != "NoSuchKey":
                raise

    def remove_unfinished(self, directory: str) -> None:
        """Does nothing: a bucket has no temporary files, and obstore cannot list abandoned multipart uploads."""

    def _list_level(self, directory: str) -> tuple[builtins.list[tuple[str, int]], builtins.list[str]]:
        """Returns the files and the subdirectories of a directory.

        obstore treats a page without a continuation token as the last page, even if the server marks it as truncated. A
        restore would then miss the newest files, so a second request checks that nothing follows."""
        missed_name = ""
        for _ in range(LIST_ATTEMPTS):
            files, directories = self._list_pages(directory)
            last = max([*(path for path, _ in files), *(f"{name}/" for name in directories)], default="")
            if missed_name and last.rstrip("/") >= missed_name:
                return files, directories
            missed_name = self._name_after(directory, last)
            if not missed_name:
                return files, directories
        raise StoreFailed(
            f"cannot list {self._settings.location(directory)}: the listing is incomplete, because the server does "
            "not implement ListObjectsV2; use another server, or copy the bucket to a directory and use a file:// URL"
        )

    def _name_after(self, directory: str, last: str) -> str:
        """Checks a listing that ended with `last`. Returns the path of a later file or subdirectory, or "" if the
        listing cannot have missed any of kvstore's files. If the server ignores the offset of a listing, a path is
        always returned."""
        prefix = f"{directory}/".lstrip("/")
        name = last.removeprefix(prefix)
        if not name or name >= "g":  # kvstore's names start with a hexadecimal digit.
            return ""
        offset = prefix + re.split(r"[^\w.-]", name, flags=re.ASCII)[0] + "z"
        client = self._client()
        try:
            objects = self._retrying(
                "list",
                directory,
                lambda: next(iter(obstore.list(client, directory or None, offset=offset, chunk_size=1)), ()),
            )
        except _RequestFailed as error:
            if "object with invalid path" in error.failure.reason:
                return ""
            raise
        if not objects:
            return ""
        path = objects[0]["path"]
        return offset if path < offset else prefix + path.removeprefix(prefix).partition("/")[0]

    def _list_pages(self, directory: str) -> tuple[builtins.list[tuple[str, int]], builtins.list[str]]:
        client = self._client()
        try:
            listing = self._retrying(
                "list", directory, lambda: obstore.list_with_delimiter(client, directory or None)
            )
            objects, directories = listing["objects"], listing["common_prefixes"]
        except _RequestFailed as error:
            if "object with invalid path" not in error.failure.reason:
                raise
            # obstore rejects a whole listing for one name that is empty, ".", ".." or has a control character. Such
            # names usually sort before "0", and kvstore's names never do.
            offset = f"{directory}/0".lstrip("/")
            objects = self._retrying(
                "list", directory, lambda: obstore.list(client, directory or None, offset=offset).collect()
            )
            directories = []
        return [(item["path"], item["size"]) for item in objects], [*directories]

    def _put(self, path: str, data: bytes) -> None:
        self._retrying(
            "write", path, lambda: obstore.put(self._client(len(data)), path, data, use_multipart=False)
        )

    def _put_multipart(self, path: str, parts: Iterator[bytes]) -> None:
        """Uploads a file in parts. obstore retries each part, and aborts the upload if a part or the iterator fails."""
        iterator_errors: builtins.list[BaseException] = []

        def chunks_to_upload() -> Iterator[bytes]:
            try:
                for part in parts:
                    # obstore enforces its limit on parts in flight only between two items of this iterator.
                    for at in range(0, len(part), PART_BYTES):
                        yield part[at : at + PART_BYTES]
            except GeneratorExit:
                raise
            except BaseException as error:
                iterator_errors.append(error)
                raise

        if not self._has_responded:
            # Make a small request first: obstore's retries would not notice a mistyped endpoint or a bad certificate.
            self._list_pages(os.path.dirname(path))
        try:
            with self._errors("write", path):
                client = self._client(PART_BYTES, retries=True)
                obstore.put(client, path, chunks_to_upload(), chunk_size=PART_BYTES, max_concurrency=2)
        except StoreFailed:
            if not iterator_errors:
                raise
        if iterator_errors:
            raise iterator_errors[0]

    def _client(self, upload_bytes: int = 0, *, retries: bool = False) -> S3Store:
        """Returns a client whose timeout allows for a request body of the given size. obstore sets timeouts per client,
        so sizes are rounded up to a few classes."""
        size = next(
            limit
            for limit in (_SMALL_BODY_BYTES, 1 << 20, max(PART_BYTES, upload_bytes))
            if upload_bytes <= limit
        )
        if client := self._clients.get((size, retries)):
            return client
        sending_s = size / SLOWEST_UPLOAD if size > _SMALL_BODY_BYTES else 0
        http: dict[str, Any] = {
            "read_timeout": timedelta(seconds=STALL_S + sending_s),
            "timeout": timedelta(days=365),  # the limit on the total duration cannot be disabled
        }
        if self._settings.endpoint.lower().startswith("http://"):
            http["allow_http"] = True
        if self._settings.root_certificates:
            http["root_certificate"] = self._settings.root_certificates
        wait_s = min(LONGEST_WAIT_S, max(self._retry_s / 5, FIRST_WAIT_S))
        client = self._clients[size, retries] = S3Store(
            self._settings.bucket,
            prefix=self._settings.prefix or None,
            config=cast(Any, self._options),
            client_options=cast(Any, http),
            retry_config={
                # Retries are limited by count, because obstore's retry_timeout also counts the time spent uploading.
                "max_retries": math.ceil(min(self._retry_s, 600) / wait_s) if retries else 0,
                # Retries reuse a signature, which expires after 15 minutes.
                "retry_timeout": timedelta(minutes=10),
                "backoff": {
                    "init_backoff": timedelta(seconds=wait_s / 2),
                    "max_backoff": timedelta(seconds=wait_s),
                    "base": 4,
                },
            },
        )
        return client

    def _retrying[T](self, verb: str, path: str, attempt: Callable[[], T]) -> T:
        """Calls `attempt` until it succeeds, fails permanently, or has been failing for the retry period."""
        started, first_failure, backoff = time.monotonic(), math.inf, Backoff(FIRST_WAIT_S, LONGEST_WAIT_S)
        while True:
            try:
                with self._errors(verb, path):
                    result = attempt()
                self._has_responded = True
                return result
            except _RequestFailed as error:
                now = time.monotonic()
                first_failure = min(first_failure, now)
                self._has_responded |= error.failure.status > 0
                deadline = first_failure + self._retry_s
                if not self._has_responded:
                    deadline = min(deadline, started + FIRST_CONTACT_S)
                if not error.failure.is_transient or now >= deadline:
                    raise
                reason = str(error)
            if self._on_retry is not None:
                self._on_retry(reason)
            time.sleep(min(backoff.next_s(), deadline - now))

    @contextlib.contextmanager
    def _errors(self, verb: str, path: str) -> Iterator[None]:
        """Converts obstore's exceptions to _RequestFailed."""
        try:
            yield
        except BaseException as error:
            is_panic = type(error).__name__ == "PanicException"  # the class cannot be imported
            if not is_panic and not isinstance(error, BaseError | OSError | ValueError):
                raise
            failure = diagnose(error)
            reason = self._settings.without_secrets(failure.reason)[:500]
            if verb in ("write", "delete"):
                # Every segment has a new name. Omit the name, so that a repeated failure is logged only once.
                pattern = os.path.join(os.path.dirname(path), "*")
                reason, path = reason.replace(f"/{path}", f"/{pattern}"), pattern
            message = f"cannot {verb} {self._settings.location(path)}: {reason}"
            raise _RequestFailed(message, replace(failure, reason=reason)) from None


def _pop_each(items: list[bytes]) -> Iterator[bytes]:
    """Yields the items of a list and removes them, so that their memory is freed during the upload."""
    items.reverse()
    while items:
        yield items.pop()


class _ObjectReplaced(Exception):
    """An object changed between two requests of a download."""


class _ObjectVersion(NamedTuple):
    size: int
    e_tag: str | None


class _Download:
    """A sequential read of one object. After an exception, the next read resumes at the same position."""

    def __init__(self, client: S3Store, path: str) -> None:
        self._client = client
        self._path = path
        self._version: _ObjectVersion | None = None  # from the first response
        self._received_bytes = 0
        self._chunks: Iterator[Any] | None = None
        self._unread = memoryview(b"")

    def request(self) -> None:
        """Requests the first range, or the rest of the object once that range has started to arrive."""
        byte_range = {"offset": self._received_bytes} if self._received_bytes else (0, FIRST_RANGE_BYTES)
        try:
            response = obstore.get(self._client, self._path, options=cast(Any, {"range": byte_range}))
        except BaseError as error:
            is_beyond_end = diagnose(error).status == _RANGE_NOT_SATISFIABLE
            if is_beyond_end and self._received_bytes:
                raise _ObjectReplaced from None
            if self._received_bytes or not (is_beyond_end or "range" in diagnose(error).reason.lower()):
                raise
            # An empty object has no valid range, and some servers answer a range that covers everything with 200.
            response = obstore.get(self._client, self._path)
        version = _ObjectVersion(response.meta["size"], response.meta["e_tag"])
        if self._received_bytes and version != self._version:
            raise _ObjectReplaced
        self._version, self._chunks = version, iter(response.stream(min_chunk_size=1))

    def read(self, size: int) -> bytes:
        while not self._unread and self._version and self._received_bytes < self._version.size:
            is_new_request = self._chunks is None
            if is_new_request:
                self.request()
            chunks, self._chunks = self._chunks, None  # a stream that has failed is not used again
            if chunks and (chunk := next(chunks, None)):
                self._chunks, self._unread = chunks, memoryview(chunk)
                self._received_bytes += len(self._unread)
            elif is_new_request and self._version.size:
                raise OSError("HTTP error: the response has no data")
        data, self._unread = bytes(self._unread[:size]), self._unread[size:]
        return data

    def close(self) -> None:
        self._chunks = None
