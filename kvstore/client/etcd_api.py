"""etcd's operations, one method each. What a call may raise is in errors.py."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Self

from kvstore.client import lease as leases
from kvstore.client import results
from kvstore.client.arguments import constructed_from, method_made_from, urls
from kvstore.client.auth import AuthMethods
from kvstore.client.compare import Compare, Op, is_read_only, txn_request
from kvstore.client.endpoints import Endpoint, parse_endpoints
from kvstore.client.errors import ClientError
from kvstore.client.lease import LeaseSession
from kvstore.client.maintenance import MaintenanceMethods
from kvstore.client.quota import QuotaMethods
from kvstore.client.requests import Key, delete_request, key_range, put_request, range_request
from kvstore.client.results import (
    DeleteResult,
    Lease,
    LeaseStatus,
    Member,
    MemberStatus,
    PutResult,
    RangeResult,
    TxnResult,
)
from kvstore.client.rpc import methods
from kvstore.client.rpc.caller import Caller, Settings
from kvstore.client.rpc.callers import Callers
from kvstore.client.watch import Watch
from kvstore.client.watch_state import WatchState
from kvstore.pb import etcdserverpb_pb2 as pb


class EtcdClient(AuthMethods, QuotaMethods, MaintenanceMethods):
    """Keys, transactions, watches, leases, members, users and quotas. Client says what the arguments mean."""

    @constructed_from(Settings)
    def __init__(self, settings: Settings) -> None:
        found = parse_endpoints(settings.endpoints)
        if settings.shuffle:
            (settings.entropy or random.Random()).shuffle(found)
        self._callers = Callers(found, settings)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends all watches and calls, and closes the connections. Calls made after it raise ClientClosed."""
        await self._callers.close()

    @property
    def caller(self) -> Caller:
        """The connections of the running event loop."""
        return self._callers.current()

    @property
    def endpoints(self) -> list[str]:
        """The endpoints as they were given, in the order in which this client tries them."""
        return [endpoint.name for endpoint in self._callers.endpoints]

    @method_made_from(range_request)
    async def get(self, request: pb.RangeRequest) -> RangeResult:
        """Reads one key or several: with prefix=True all keys that begin with `key`, with from_key=True all keys from
        `key` on, and with range_end all keys from `key` up to range_end, without range_end itself.

            found = await client.get("users/", prefix=True, limit=10)
            for kv in found.kvs:
                print(kv.key, kv.value, kv.mod_revision)

        revision: read an older state. serializable=True: read from the member's own state without asking the leader,
        which is faster but may be outdated. keys_only: no values. count_only: only the number of keys. sort_target is
        "key", "version", "create", "mod" or "value", and sort_order "ascend" or "descend"."""
        found = await self.caller.read(methods.RANGE, request, leader=not request.serializable)
        return results.range_result(found)

    @method_made_from(put_request)
    async def put(self, request: pb.PutRequest) -> PutResult:
        """Writes one key. lease: the ID of a lease; the key is deleted when the lease ends. 0 detaches the key from its
        current lease. prev_kv=True also returns the previous value. ignore_value and ignore_lease keep the current
        value or lease, and raise KeyNotFound if the key does not exist."""
        return results.put_result(await self.caller.write(methods.PUT, request))

    @method_made_from(delete_request)
    async def delete(self, request: pb.DeleteRangeRequest) -> DeleteResult:
        """Deletes one key or several, which are selected as in get(). prev_kv=True also returns the deleted values."""
        return results.delete_result(await self.caller.write(methods.DELETE_RANGE, request))

    async def txn(
        self, compare: Sequence[Compare] = (), success: Sequence[Op] = (), failure: Sequence[Op] = ()
    ) -> TxnResult:
        """Runs the operations in success if all comparisons are true, otherwise those in failure. This is atomic.

            from kvstore.client import Compare, Op

            done = await client.txn(
                [Compare.value("state") == "idle"],
                success=[Op.put("state", "busy"), Op.get("job")],
                failure=[Op.get("state")],
            )
            print(done.succeeded, done.responses)

        A transaction that only reads is retried like a read."""
        request = txn_request(compare, success, failure)
        call = self.caller.read if is_read_only(request) else self.caller.write
        return results.txn_result(await call(methods.TXN, request))

    async def compact(self, revision: int, physical: bool = False) -> int:
        """Deletes the history before revision. physical=True waits until that is finished. Returns the store's
        revision."""
        return (await self._write(methods.COMPACT, revision=revision, physical=physical)).header.revision

    def watch(
        self,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        no_put: bool = False,
        no_delete: bool = False,
        progress_notify: bool = True,
    ) -> Watch:
        """Yields all changes of the keys in order, each exactly once.

            async for batch in client.watch("config/", prefix=True, start_revision=1):
                for event in batch.events:
                    print(event.type, event.kv.key, event.kv.value)
                break  # else it goes on with every later change

        The keys are selected as in get(). start_revision: the first revision to deliver; 0 starts when the server
        confirms the watch (Watch.created()). prev_kv=True adds the previous values. no_put and no_delete omit such
        events. progress_notify=True: about every ten minutes, the server reports the revision of a watch without
        events. The watch starts when it is first read."""
        first, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
        filters = [pb.WatchCreateRequest.NOPUT] * no_put + [pb.WatchCreateRequest.NODELETE] * no_delete
        request = pb.WatchCreateRequest(
            key=first,
            range_end=end,
            start_revision=start_revision,
            prev_kv=prev_kv,
            filters=filters,
            progress_notify=progress_notify,
        )
        return Watch(self.caller, WatchState(request))

    async def lease_grant(self, ttl_s: int, lease_id: int = 0) -> Lease:
        """Creates a lease that is not renewed automatically; lease() creates one that is. lease_id 0: the server
        chooses the ID."""
        return await leases.grant(self.caller, ttl_s, lease_id)

    async def lease_revoke(self, lease_id: int) -> int:
        """Ends the lease and deletes its keys. Returns the store's revision."""
        return (await self._write(methods.LEASE_REVOKE, ID=lease_id)).header.revision

    async def lease_time_to_live(self, lease_id: int, keys: bool = False) -> LeaseStatus:
        """Returns the remaining time of the lease, and with keys=True also its keys."""
        return results.lease_status(await self._read(methods.LEASE_TIME_TO_LIVE, ID=lease_id, keys=keys))

    async def leases(self) -> list[int]:
        """The IDs of all leases."""
        response = await self._read(methods.LEASE_LEASES)
        return [status.ID for status in response.leases]

    async def lease_keep_alive_once(self, lease_id: int) -> Lease:
        """Renews the lease for its full TTL. Raises LeaseNotFound if it has ended."""
        response = await leases.keep_alive_once(self.caller, lease_id)
        return Lease(response.ID, response.TTL)

    def lease(self, ttl_s: int, lease_id: int = 0) -> LeaseSession:
        """A lease for the duration of a block. It is renewed every third of ttl_s. At the end it is revoked, which
        deletes its keys.

            async with client.lease(10) as lease:
                await client.put("workers/1", "ready", lease=lease.id)

        lease_id 0: the server chooses one."""
        return LeaseSession(self.caller, ttl_s, lease_id)

    async def members(self) -> list[Member]:
        """The members of the cluster."""
        response = await self._read(methods.MEMBER_LIST, linearizable=True)
        return [results.member(member) for member in response.members]

    async def member_add(self, peer_urls: Sequence[str], *, learner: bool = False) -> int:
        """Adds a voter or a learner with these peer URLs, and returns its ID. Then start the new member with
        --initial-cluster-state=existing."""
        return (await self._write(methods.MEMBER_ADD, peerURLs=urls(peer_urls), isLearner=learner)).member.ID

    async def member_remove(self, member_id: int) -> None:
        """Removes a member. Its ID is never used again."""
        await self._write(methods.MEMBER_REMOVE, ID=member_id)

    async def member_update(self, member_id: int, peer_urls: Sequence[str]) -> None:
        """Changes the peer URLs of a member."""
        await self._write(methods.MEMBER_UPDATE, ID=member_id, peerURLs=urls(peer_urls))

    async def member_promote(self, member_id: int) -> None:
        """Makes a learner a voter. The learner must have caught up."""
        await self._write(methods.MEMBER_PROMOTE, ID=member_id)

    async def prefer_leader(self, timeout_s: float = 0.25) -> None:
        """Switches to the endpoint of the leader, if one of the client's endpoints is the leader and answers in time.
        Writes there are faster, because no member has to forward them. The client does not follow later leader
        changes."""
        choice = self.caller.choice
        if len(choice.endpoints) == 1:
            return

        async def leading(endpoint: Endpoint) -> Endpoint | None:
            try:
                status = await self.caller.at(
                    endpoint, methods.STATUS, pb.StatusRequest(), timeout_s=timeout_s
                )
            except ClientError:
                return None
            return endpoint if status.leader == status.header.member_id else None

        asked = [asyncio.create_task(leading(endpoint)) for endpoint in choice.endpoints]
        try:
            for answer in asyncio.as_completed(asked):
                found = await answer
                if found is not None:
                    choice.answered(found)
                    return
        finally:
            for task in asked:
                task.cancel()

    async def status(self, endpoint: str | None = None) -> MemberStatus:
        """The state of the member at endpoint, which need not be one of the client's; default: the current."""
        target = parse_endpoints(endpoint)[0] if endpoint else self.caller.choice.pinned
        return results.member_status(
            target.name, await self.caller.at(target, methods.STATUS, pb.StatusRequest())
        )
