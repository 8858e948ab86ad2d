"""Downloads a snapshot of one member's database. The server streams etcd's file format, followed by its SHA-256."""

import hashlib
import logging
from collections.abc import AsyncIterator, Callable

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError, NoLeader, PermissionDenied, RequestTimeout
from kvstore.client.rpc.caller import Caller
from kvstore.client.rpc.methods import RANGE, SNAPSHOT, STATUS
from kvstore.client.rpc.permissions import advise
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.system.durable import new_file

DIGEST_BYTES = 32
ATTEMPTS = 5
# A progress callback, which receives the bytes downloaded so far and the total size.
Advance = Callable[[int, int], None]
log = logging.getLogger(__name__)


class BadDigest(ClientError):
    """The snapshot is corrupt or incomplete."""


async def snapshot(caller: Caller, endpoint: Endpoint) -> AsyncIterator[tuple[bytes, int]]:
    """Yields (chunk, remaining bytes) for the file and its trailing checksum. Raises BadDigest at the end if the
    checksum is wrong, and ClientError if the stream breaks."""
    await caller.connect(endpoint, caller.settings.dial_timeout_s)
    stream = caller.open_server_stream(endpoint, SNAPSHOT, pb.SnapshotRequest())
    digest, file_bytes, received, checksum = hashlib.sha256(), -1, 0, b""
    try:
        while (response := await stream.next(None)) is not None:
            blob = response.blob
            if file_bytes < 0:
                file_bytes = response.remaining_bytes + len(blob)
            file_part = blob[: max(file_bytes - received, 0)]
            digest.update(file_part)
            checksum += blob[len(file_part) :]
            received += len(blob)
            yield blob, response.remaining_bytes
    finally:
        stream.cancel()
    if len(checksum) != DIGEST_BYTES:
        raise BadDigest(f"sha256 checksum not found [bytes: {received}]")
    if checksum != digest.digest():
        raise BadDigest(f"expected sha256 {checksum.hex()}, got {digest.hexdigest()}")


async def latest(caller: Caller) -> tuple[Endpoint, bool]:
    """Returns (endpoint, True) for the first member that has applied every write acknowledged so far. Without a quorum,
    no member can confirm that it is up to date, so the result is (endpoint, False) for the first member that responds.
    Raises ClientError if no member responds."""
    try:
        await caller.read(RANGE, pb.RangeRequest(key=b"\0", count_only=True))
    except PermissionDenied as error:
        raise advise(error, SNAPSHOT.path, None) from None
    except NoLeader, RequestTimeout:
        await caller.read(STATUS, pb.StatusRequest(), leader=False)
        return caller.choice.pinned, False
    return caller.choice.pinned, True


async def save_latest(
    caller: Caller,
    path: str,
    advance: Advance = lambda done, total: None,
    chosen: Callable[[Endpoint, bool], None] = lambda endpoint, is_current: None,
) -> int:
    """Saves a snapshot from the member that latest() returns, and passes the result of latest() to the callback
    `chosen`. If the connection is lost, the download restarts, from another member if necessary."""
    for attempt in range(1, ATTEMPTS + 1):
        endpoint, is_current = await latest(caller)
        chosen(endpoint, is_current)
        try:
            return await save(caller, endpoint, path, advance)
        except ClientError as error:
            caller.note(endpoint, error)
            if not error.elsewhere or attempt == ATTEMPTS:
                raise
            log.warning("the snapshot from %s was interrupted; restarting: %s", endpoint.name, error)
    raise AssertionError("the last attempt returns or raises")


async def save(
    caller: Caller, endpoint: Endpoint, path: str, advance: Advance = lambda done, total: None
) -> int:
    """Saves a snapshot to a file, which appears only when it is complete and synced. advance(done, total) is called
    with the progress in bytes. Returns the size."""
    done = 0
    with new_file(path) as file:
        async for chunk, remaining in snapshot(caller, endpoint):
            file.write(chunk)  # A local disk keeps up with the download.
            done += len(chunk)
            advance(done, done + remaining)
    return done
