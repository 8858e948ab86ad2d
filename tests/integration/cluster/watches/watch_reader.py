"""A client with one raw Watch stream, which records every response for the watch checker.

Unlike kvstore's client, it hides no repeated event, and it resumes only if its stream had a reason to end.
"""

import asyncio
import copy
import itertools
from dataclasses import dataclass

import grpc

from kvstore import errors
from kvstore.guarantees.history import Received, WatchRecord
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.integration.cluster.watches.recorded_store import metadata_of
from tools.launcher.calls import CHANNEL_OPTIONS

NO_ID = -1
OPTIONS = [*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1)]
"""Each reader has a dedicated connection whose window does not grow, so unread events stay in the server."""


@dataclass
class OpenWatch:
    record: WatchRecord
    next_revision: int
    is_canceling: bool = False
    notified_revision: int = 0  # from the latest periodic progress notification

    @property
    def is_confirmed(self):
        return bool(self.record.responses)


class WatchReader:
    """Reads a stream while `reading` is set. run() fails if the stream or a watch ends without a cause."""

    def __init__(self, name, endpoint, store, *, is_proxied):
        self.name = name
        self.watches = {}
        self.reading = asyncio.Event()
        self.reading.set()
        self.token = ""
        self.stream_count = 0
        self.member_id = 0  # from the latest response
        self.progress = []  # the revisions in the responses to progress requests
        self._endpoint = endpoint
        self._store = store
        self._is_proxied = is_proxied
        self._ids = itertools.count(1)
        self._requests = asyncio.Queue()

    def create(self, request):
        request.watch_id = next(self._ids)
        record = WatchRecord(self.name, request, next(self._store.order))
        self._store.history.watches.append(record)
        self.watches[request.watch_id] = OpenWatch(record, request.start_revision)
        self._requests.put_nowait(pb.WatchRequest(create_request=request))

    def cancel(self, watch_id):
        self.watches[watch_id].is_canceling = True
        self._requests.put_nowait(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id)))

    def request_progress(self):
        self._requests.put_nowait(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    def has_all_responses(self):
        """Returns whether every create and cancel request has received its response."""
        return all(watch.is_confirmed and not watch.is_canceling for watch in self.watches.values())

    async def run(self):
        while True:
            self.token = await self._store.reader_token()
            restart_count = self._store.restart_count
            async with grpc.aio.insecure_channel(self._endpoint, OPTIONS) as channel:
                reason = await self._use_stream(channel)
            has_lost_member = not self._is_proxied and self._store.restart_count > restart_count
            if not has_lost_member:
                may_need_login = self._is_proxied or errors.InvalidAuthToken.text in reason
                assert may_need_login and await self._store.has_expired(self.token), f"{self.name}: {reason}"
            self._resume_watches()

    async def _use_stream(self, channel):
        """Reads a new stream until it is unavailable or its first watch is rejected, and returns the reason."""
        method = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )
        call = method(metadata=metadata_of(self.token))
        sender = asyncio.create_task(self._send(call))
        is_authenticated = False
        try:
            async for response in call:
                if response.created and response.canceled:
                    assert not is_authenticated, f"{self.name}: a valid watch was rejected: {response}"
                    return response.cancel_reason
                is_authenticated |= response.created
                self._receive(response)
                await self.reading.wait()
        except grpc.RpcError as error:
            # grpcio replaces the status with INTERNAL if the stream ends during a write.
            is_failed_write = "Core" in error.details() or "execute_batch" in error.details()
            assert is_failed_write or error.code() == grpc.StatusCode.UNAVAILABLE
            return error.details()
        finally:
            sender.cancel()
            await asyncio.gather(sender, return_exceptions=True)
        raise AssertionError(f"{self.name}: the stream ended without an error")

    async def _send(self, call):
        while True:
            await call.write(await self._requests.get())

    def _resume_watches(self):
        interrupted, self.watches, self._requests = self.watches, {}, asyncio.Queue()
        self.stream_count += 1
        for watch in interrupted.values():
            if not watch.is_canceling:
                request = copy.copy(watch.record.request)
                request.start_revision = watch.next_revision
                self.create(request)

    def _receive(self, response):
        received, revision = Received(response, next(self._store.order)), response.header.revision
        self.member_id = response.header.member_id
        if response.watch_id == NO_ID:
            self.progress.append(revision)
            for watch in self.watches.values():
                if watch.is_confirmed:
                    watch.record.responses.append(received)
                    watch.next_revision = revision + 1
            return
        assert response.watch_id in self.watches, f"{self.name}: a response for a watch that has ended"
        watch = self.watches[response.watch_id]
        watch.record.responses.append(received)
        if response.created:
            watch.next_revision = watch.next_revision or revision + 1
        elif response.canceled:  # The checker decides whether a compaction applies to this watch.
            assert watch.is_canceling or response.compact_revision, f"{self.name}: {response.cancel_reason}"
            del self.watches[response.watch_id]
        elif not response.events:
            assert watch.record.request.progress_notify, f"{self.name}: an unrequested notification"
            watch.notified_revision, watch.next_revision = revision, revision + 1
        elif not response.fragment:
            watch.next_revision = response.events[-1].kv.mod_revision + 1
