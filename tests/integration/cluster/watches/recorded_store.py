"""Writes to a real member, and derives the history that watches must deliver from those requests alone."""

import asyncio
import itertools

import grpc

from kvstore.guarantees.history import Compaction, History, KeyValue, Revision
from kvstore.guarantees.timeline import Timeline
from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.waiting import TIMEOUT_S


def metadata_of(token):
    return (("token", token),) if token else ()


class RecordedStore:
    """The only writer of a new member. Its writes must not overlap."""

    def __init__(self, member):
        self.history = History()
        self.timeline = Timeline()
        self.order = itertools.count()
        self.compact_revision = 0
        self.restart_count = 0
        self.has_passwords = False
        self._member = member
        self._member_lock = asyncio.Lock()  # keeps requests away from a member that is restarting
        self._login_lock = asyncio.Lock()
        self._writer_token = self._reader_token = ""

    @property
    def revision(self):
        return self.timeline.revision

    async def put(self, keys, value):
        """Writes the keys in one revision."""
        revision, events = self.revision + 1, []
        for key in keys:
            previous = self.timeline.get(key)
            created, version = (previous.create_revision, previous.version) if previous else (revision, 0)
            events.append(KeyValue(key, value, created, revision, version + 1, 0))
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=value)) for key in keys]
        self._record(await self._write("KV/Txn", pb.TxnRequest(success=puts)), events)

    async def delete(self, key, range_end):
        deleted = self.timeline.range(key, range_end)
        events = [KeyValue(kv.key, b"", 0, self.revision + 1, 0, 0) for kv in deleted]
        request = pb.DeleteRangeRequest(key=key, range_end=range_end)
        self._record(await self._write("KV/DeleteRange", request), events)

    async def compact(self, revision):
        self.compact_revision = revision
        self.history.compactions.append(Compaction(revision, next(self.order)))
        await self._write("KV/Compact", pb.CompactionRequest(revision=revision, physical=True))

    async def restart(self):
        async with self._member_lock:
            self._member.close()
            self.restart_count += 1
            await asyncio.to_thread(self._member.serve)

    def use(self, member):
        """Sends the following requests to another member of the cluster."""
        self._member = member

    async def enable_passwords(self):
        await self._call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="secret"))
        await self._call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        await self._call("Auth/AuthEnable", pb.AuthEnableRequest())
        self.has_passwords = True
        self._writer_token, self._reader_token = await self._log_in(), await self._log_in()

    async def reader_token(self):
        """Returns a valid token. All readers get the same token, so that a proxy shares their watches."""
        async with self._login_lock:
            if await self.has_expired(self._reader_token):
                self._reader_token = await self._log_in()
            return self._reader_token

    async def has_expired(self, token):
        """Returns whether the member rejects a token. This request restarts the TTL of a valid token."""
        return await self._call("KV/Range", pb.RangeRequest(key=b"none"), token) is None

    async def _log_in(self):
        request = pb.AuthenticateRequest(name="root", password="secret")
        return (await self._call("Auth/Authenticate", request)).token

    async def _write(self, path, request):
        while (response := await self._call(path, request, self._writer_token)) is None:
            self._writer_token = await self._log_in()
        return response

    async def _call(self, path, request, token=""):
        """Returns the response, or None if the token has expired."""
        async with self._member_lock:
            try:
                return await asyncio.to_thread(
                    self._member.calls, path, request, timeout_s=TIMEOUT_S, metadata=metadata_of(token)
                )
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAUTHENTICATED:
                    raise
                return None

    def _record(self, response, events):
        if events:
            self.timeline.append(Revision(self.revision + 1, tuple(events), next(self.order), 0.0))
        assert response.header.revision == self.revision
