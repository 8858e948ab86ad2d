"""Implements kvstore.v1.Hosts. Enrollments go to the registrar of `kvctl up`, so that a member holds no CA key."""

import asyncio
import os
import time

from kvstore import errors
from kvstore.hosts import channel
from kvstore.member.api.context import Context
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.rpc import GATEWAY, Methods, Status, UnaryCall, UnaryMethod
from kvstore.shared.certs_layout import DESCRIBE_PATH, ENROLL_PATH, may_enroll
lazy from kvstore.hosts.records import CLUSTER_KEY, Fleet
lazy from kvstore.pb.hosts_pb2 import DescribeResponse

REQUEST_BYTES_MAX = 16 << 10
"""An application with all its keys has about one kilobyte."""
PENDING_MAX = 128
"""The limit for concurrent enrollments, each of which takes a file descriptor."""


class HostService:
    """Passes each enrollment to the registrar, with the common name of the caller's verified certificate."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._socket_path = os.environ.get(channel.SOCKET_VARIABLE, "")
        self._pending: set[asyncio.Task[None]] = set()

    def methods(self) -> Methods:
        return {ENROLL_PATH: UnaryMethod(self._enroll), DESCRIBE_PATH: UnaryMethod(self._describe)}

    def _describe(self, call: UnaryCall, data: bytes) -> None:
        if not call.common_name or GATEWAY in call.metadata:
            raise errors.PermissionDenied

        response = DescribeResponse(member_id=self._context.member_id, time_ms=time.time_ns() // 1_000_000)
        keyspace = self._context.machine.keyspace
        with ReadView(keyspace, keyspace.revision) as view:
            page = view.page(CLUSTER_KEY.encode(), CLUSTER_KEY.encode() + b"\0")
        kvs = [KeyValue.FromString(bytes(pair)) for pair in page.encoded_pairs]
        cluster = Fleet.parse((kv.key, kv.value) for kv in kvs).cluster
        if cluster is not None:
            response.cluster_uid, response.generation = cluster.uid, cluster.generation
        call.reply(response.SerializeToString())

    def _enroll(self, call: UnaryCall, data: bytes) -> None:
        if not may_enroll(call.common_name) or GATEWAY in call.metadata:
            raise errors.PermissionDenied
        if len(data) > REQUEST_BYTES_MAX:
            raise errors.RequestTooLarge
        if len(self._pending) >= PENDING_MAX:
            raise errors.TooManyRequests
        if not self._socket_path:
            call.fail(Status.UNAVAILABLE, "kvstore: this member does not run on a managed host")
            return
        task = asyncio.get_running_loop().create_task(self._forward(call, call.common_name, data))
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    async def _forward(self, call: UnaryCall, caller: str, data: bytes) -> None:
        try:
            status, response = await channel.ask(self._socket_path, caller, data)
        except OSError, EOFError:
            status, response = (
                Status.UNAVAILABLE,
                b"kvstore: the agent of this member's host does not respond",
            )
        if status == Status.OK:
            call.reply(response)
        else:
            call.fail(status, response.decode())
