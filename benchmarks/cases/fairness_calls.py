"""The rows of the fairness table: every call that a client can make, and the members' background work."""

import asyncio
import contextlib
import itertools
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random

import aiohttp

from benchmarks.cases.leases import grant_leases
from benchmarks.cases.watch import WATCH, EventCounter
from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.harness.unary import TXN, group_in_txns, pipeline
from kvstore.client.rpc.methods import ANNOUNCE
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from kvstore.pb.changes_pb2 import ChangesListRequest, ChangesVersionsRequest
from kvstore.pb.overview_pb2 import ClientsRequest, OverviewRequest
from kvstore.pb.quota_pb2 import QuotaSetRequest
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest
from kvstore.pb.v3electionpb_pb2 import LeaderRequest
from kvstore.pb.v3lockpb_pb2 import LockRequest, LockResponse, UnlockRequest
from tools.launcher.cluster import Cluster
from tools.launcher.process import Program

KV, LEASE, AUTH = "/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Auth/"
MAINTENANCE, CLUSTER = "/etcdserverpb.Maintenance/", "/etcdserverpb.Cluster/"
VALUE_BYTES = 64
OVERVIEW = "/kvstore.v1.Overview/Watch"
LEASE_TTL_S = 3_600
FULL_LEASE = 1
"""The ID of the lease to which fill() attaches many keys."""
MISSED = 100
"""The number of changes, of 1 kB each, that a resuming watcher has missed."""
STREAMS_PER_CONNECTION = 10
LIMIT_S = 300.0
ALL = {"key": b"k/", "range_end": b"k0"}
LARGE = {"key": b"large/", "range_end": b"large0"}
LARGE_BYTES, LARGE_LEASE = 100_000, 1 << 42


@dataclass(frozen=True)
class Sizes:
    keys: int
    leases: int
    watchers: int
    users: int

    @property
    def large_values(self):
        """The number of large values. Their total size is about that of a response with all keys."""
        return self.keys // 1_000

    def __str__(self):
        return f"{self.keys:,} keys, {self.leases:,} leases, {self.watchers:,} watchers, {self.users:,} users"


USUAL = Sizes(100_000, 10_000, 1_000, 100)
TENFOLD = Sizes(1_000_000, 100_000, 10_000, 1_000)


@dataclass
class Scene:
    """A filled cluster that the calls run against. `endpoint` and `connection` lead to its leader."""

    endpoint: str
    connection: RawConnection
    sizes: Sizes
    cluster: Cluster
    watchers: list[RawConnection] = field(default_factory=list)

    @property
    def follower(self):
        return next(member for member in self.cluster.members if member.endpoint != self.endpoint)

    async def ask(self, path, request, response_type):
        async with asyncio.timeout(LIMIT_S):
            return response_type.FromString(await self.connection.ask(path, request.SerializeToString()))

    async def stream(self, path, *requests, messages=0):
        """Sends the requests on one stream. Returns the number of messages when it ends, or after `messages` of
        them."""
        done = asyncio.get_running_loop().create_future()
        count = itertools.count(1)

        def on_message(_):
            if next(count) == messages and not done.done():
                done.set_result("")

        number = self.connection.open(path, on_message, lambda status: done.done() or done.set_result(status))
        for request in requests:
            self.connection.send(
                number, request.SerializeToString(), end=not messages and request is requests[-1]
            )
        async with asyncio.timeout(LIMIT_S):
            if status := await done:
                raise CallFailed(f"{path}: {status}")
        if messages:
            self.connection.reset(number)
        return next(count) - 1


Work = Callable[[Scene], Awaitable[object]]


def unary(path, request):
    async def work(scene):
        async with asyncio.timeout(LIMIT_S):
            await scene.connection.ask(path, request.SerializeToString())

    return work


def ranges(**options):
    return unary(KV + "Range", pb.RangeRequest(**{**ALL, **options}))


def txn(count, op, **fields):
    return unary(KV + "Txn", pb.TxnRequest(success=[op] * count, **fields))


SORTED = pb.RequestOp(
    request_range=pb.RangeRequest(**ALL, limit=10, sort_order="ASCEND", sort_target="VALUE", keys_only=True)
)
PUT_OP = pb.RequestOp(request_put=pb.PutRequest(key=b"other", value=b"v"))
LARGE_GETS = [pb.RequestOp(request_range=pb.RangeRequest(key=b"large/%d" % n)) for n in range(100)]


async def cancel_sorted_range(scene):
    """Cancels a sorted range after the server has read much of it."""
    request = pb.RangeRequest(**ALL, sort_order="ASCEND", sort_target="VALUE").SerializeToString()
    connection = await RawConnection.connect(scene.endpoint)
    connection.call(KV + "Range", request, None, None)
    await asyncio.sleep(scene.sizes.keys / 500_000)
    connection.close()
    await asyncio.sleep(scene.sizes.keys / 500_000)


async def puts_in_txns(scene):
    puts = (pb.PutRequest(key=b"other/%d" % number, value=b"v" * 256) for number in range(128 * 64))
    await pipeline([scene.connection], TXN, group_in_txns(puts, 128), 64)


async def open_watches(scene, start_revision=0, missed=0, metadata=()):
    """Opens each watch on a separate stream. Returns when all are created and have received `missed` events each."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    remaining = scene.sizes.watchers
    create = pb.WatchCreateRequest(key=b"watched", start_revision=start_revision)
    request = pb.WatchRequest(create_request=create).SerializeToString()

    def watcher():
        awaited_events = missed

        def on_message(message):
            nonlocal awaited_events, remaining
            if awaited_events < 0:
                return
            awaited_events -= len(pb.WatchResponse.FromString(message).events) if missed else 0
            if awaited_events <= 0:
                awaited_events, remaining = -1, remaining - 1
                if not remaining:
                    done.set_result(None)

        return on_message

    for number in range(scene.sizes.watchers):
        if number % STREAMS_PER_CONNECTION == 0:
            scene.watchers.append(await RawConnection.connect(scene.endpoint, metadata=metadata))
        scene.watchers[-1].open(WATCH, watcher(), None, request)
    async with asyncio.timeout(LIMIT_S):
        await done


async def end_watches(scene):
    for connection in scene.watchers:
        connection.close()
    scene.watchers.clear()
    await asyncio.sleep(0.5)


async def put_to_watchers(scene):
    for _ in range(10):
        await scene.connection.ask(
            KV + "Put", pb.PutRequest(key=b"watched", value=b"v" * 256).SerializeToString()
        )
        await asyncio.sleep(0.2)


async def miss_changes(scene):
    put = pb.PutRequest(key=b"watched", value=b"v" * 1_000)
    replies = [await scene.ask(KV + "Put", put, pb.PutResponse) for _ in range(MISSED)]
    return int(replies[0].header.revision)


async def resume_watches(scene):
    await open_watches(scene, await miss_changes(scene), MISSED)


async def watch_history(scene):
    """Watches from the first revision until the first version of every key has arrived."""
    await read_events(scene, scene.sizes.keys, **ALL, start_revision=2)


async def read_events(scene, count, **create):
    connection, counter = await RawConnection.connect(scene.endpoint), EventCounter(count)
    request = pb.WatchRequest(create_request=pb.WatchCreateRequest(**create))
    connection.open(WATCH, counter.on_message, None, request.SerializeToString())
    async with asyncio.timeout(LIMIT_S):
        await counter.complete
    connection.close()


async def put_large(scene):
    """Writes the large values, four at a time and all with the same lease."""
    await grant_leases([scene.connection], LARGE_LEASE, 1, LEASE_TTL_S)
    puts = (
        pb.PutRequest(key=b"large/%d" % n, value=Random(n).randbytes(LARGE_BYTES), lease=LARGE_LEASE)
        for n in range(scene.sizes.large_values)
    )
    await pipeline([scene.connection], KV + "Put", (put.SerializeToString() for put in puts), 4)
    await asyncio.sleep(6)


async def watch_large(scene):
    first = await scene.ask(KV + "Range", pb.RangeRequest(key=b"large/0"), pb.RangeResponse)
    await read_events(scene, scene.sizes.large_values, **LARGE, start_revision=first.kvs[0].mod_revision)


async def renew(scene):
    requests = [pb.LeaseKeepAliveRequest(ID=2 + number) for number in range(scene.sizes.leases - 1)]
    for start in range(0, len(requests), 5_000):
        batch = requests[start : start + 5_000]
        await scene.stream(LEASE + "LeaseKeepAlive", *batch, messages=len(batch))


async def expire(scene):
    """Grants `sizes.leases` more leases with one key each, and waits until they have expired together."""
    first, ttl_s = 1 << 40, 10 + scene.sizes.leases // 1_000  # long enough to attach all keys
    await grant_leases([scene.connection], first, scene.sizes.leases, ttl_s)
    puts = (
        pb.PutRequest(key=b"ending/%d" % n, value=b"v", lease=first + n) for n in range(scene.sizes.leases)
    )
    await pipeline([scene.connection], TXN, group_in_txns(puts, 100), 4)
    count = pb.RangeRequest(key=b"ending/", range_end=b"ending0", count_only=True)
    async with asyncio.timeout(LIMIT_S):
        while (await scene.ask(KV + "Range", count, pb.RangeResponse)).count:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def announce(scene):
    """Announces many instances concurrently, each on a separate stream, and then disconnects them."""
    announced = asyncio.Event()
    remaining = scene.sizes.watchers
    connections = [await RawConnection.connect(scene.endpoint) for _ in range(10)]

    def on_message(_):
        nonlocal remaining
        remaining -= 1
        if not remaining:
            announced.set()

    for number in range(remaining):
        announcement = Announcement(
            key=b"/services/web/10.0.%d.%d:80" % divmod(number, 256),
            value=b'{"state": "ready"}',
            lease_id=(1 << 41) + number,
            ttl_ms=600_000,
            grace_ms=0,
        )
        request = AnnounceRequest(announce=announcement).SerializeToString()
        connections[number % 10].open(ANNOUNCE.path, on_message, None, request)
    async with asyncio.timeout(LIMIT_S):
        await announced.wait()
    for connection in connections:
        connection.close()
    await asyncio.sleep(2)


def page(path, body=""):
    async def work(scene):
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(LIMIT_S)) as session:
            call = session.post if body else session.get
            async with call(f"http://{scene.endpoint}{path}", data=body or None) as response:
                async for _ in response.content.iter_any():
                    pass
                if response.status != 200:
                    raise CallFailed(f"{path}: {response.status}")

    return work


async def change_permissions(scene):
    """Enables authentication, which ends the open watches, and reopens them as a user. Then changes that user's
    permissions, and disables authentication."""

    async def ask(connection, call, **fields):
        return await connection.ask(
            AUTH + call, getattr(pb, f"Auth{call}Request")(**fields).SerializeToString()
        )

    async def log_in(name):
        request = pb.AuthenticateRequest(name=name, password="secret")
        return (("token", (await scene.ask(AUTH + "Authenticate", request, pb.AuthenticateResponse)).token),)

    async def permit(connection, key):
        await ask(connection, "RoleGrantPermission", name="team", perm=Permission(key=key))

    await ask(scene.connection, "RoleAdd", name="root")
    for name, role in (("root", "root"), ("watcher", "team")):
        await ask(scene.connection, "UserAdd", name=name, password="secret")
        await ask(scene.connection, "UserGrantRole", user=name, role=role)
    await permit(scene.connection, b"watched")
    await scene.connection.ask(AUTH + "AuthEnable", b"")
    root = await RawConnection.connect(scene.endpoint, metadata=await log_in("root"))
    try:
        await end_watches(scene)
        await open_watches(scene, metadata=await log_in("watcher"))
        for key in (b"a", b"b", b"c"):
            await permit(root, key)
            await asyncio.sleep(0.2)
    finally:
        await root.ask(AUTH + "AuthDisable", b"")
        root.close()


async def watch_ranges(scene):
    """Creates all watches on one stream, each on a different range, and then closes the stream."""
    ranges = ({"key": b"w%05d" % n, "range_end": b"w%05da" % n} for n in range(scene.sizes.watchers))
    requests = [pb.WatchRequest(create_request=pb.WatchCreateRequest(**key_range)) for key_range in ranges]
    await scene.stream(WATCH, *requests, messages=len(requests))
    await asyncio.sleep(0.5)


async def queue_for_lock(scene):
    """Makes `sizes.users` clients wait for one lock. Each releases the lock as soon as it has acquired it."""

    async def lock(number):
        acquired = await scene.ask(
            "/v3lockpb.Lock/Lock", LockRequest(name=b"lock", lease=2 + number), LockResponse
        )
        await unary("/v3lockpb.Lock/Unlock", UnlockRequest(key=acquired.key))(scene)

    await asyncio.gather(*map(lock, range(scene.sizes.users)))


async def ask_for_leader(scene):
    """Requests the leader of an election whose name is the prefix of all keys. kvstore responds that there is none."""
    with contextlib.suppress(CallFailed):
        await unary("/v3electionpb.Election/Leader", LeaderRequest(name=b"k"))(scene)


async def alarm(scene):
    status = await scene.ask(MAINTENANCE + "Status", pb.StatusRequest(), pb.StatusResponse)
    for action in ("ACTIVATE", "GET", "DEACTIVATE"):
        request = pb.AlarmRequest(action=action, memberID=status.header.member_id, alarm="NOSPACE")
        await unary(MAINTENANCE + "Alarm", request)(scene)


async def status_of(endpoint):
    connection = await RawConnection.connect(endpoint)
    try:
        return pb.StatusResponse.FromString(await connection.ask(MAINTENANCE + "Status", b""))
    finally:
        connection.close()


async def wait_until_caught_up(scene, member):
    revision = (await status_of(scene.endpoint)).header.revision
    async with asyncio.timeout(LIMIT_S):
        while (await status_of(member.endpoint)).header.revision < revision:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def catch_up(scene):
    """Pauses a follower while a tenth of the keys are written, and waits until it has caught up."""
    follower = scene.follower
    follower.signal(signal.SIGSTOP)
    try:
        await fill_keys(scene.connection, scene.sizes.keys // 10)
    finally:
        follower.signal(signal.SIGCONT)
    await wait_until_caught_up(scene, follower)


async def add_member(scene):
    """Adds a learner, waits until it has received all data, and removes it."""
    cluster = scene.cluster
    member = cluster.members[0].sibling("new")
    request = pb.MemberAddRequest(peerURLs=[member.peer_url], isLearner=True)
    added = await scene.ask(CLUSTER + "MemberAdd", request, pb.MemberAddResponse)
    cluster.members.append(member)
    try:
        member.join(cluster.initial_cluster)
        member.start()
        await member.until_ready(LIMIT_S)
        await wait_until_caught_up(scene, member)
    finally:
        await Program(member).kill()
        cluster.members.remove(member)
        await unary(CLUSTER + "MemberRemove", pb.MemberRemoveRequest(ID=added.member.ID))(scene)


async def move_leader(scene, to=None):
    """Transfers leadership to the member at the endpoint `to`, by default to a follower."""
    target = (await status_of(to or scene.follower.endpoint)).header.member_id
    for member in scene.cluster.members:
        status = await status_of(member.endpoint)
        if status.leader == status.header.member_id != target:
            connection = await RawConnection.connect(member.endpoint)
            await connection.ask(
                MAINTENANCE + "MoveLeader", pb.MoveLeaderRequest(targetID=target).SerializeToString()
            )
            connection.close()
            await asyncio.sleep(2)  # the new leader restarts the timers of all leases


async def lead_again(scene):
    await move_leader(scene, scene.endpoint)


async def compact(scene):
    reply = await scene.ask(KV + "Range", pb.RangeRequest(key=b"k"), pb.RangeResponse)
    request = pb.CompactionRequest(revision=reply.header.revision, physical=True)
    await scene.ask(KV + "Compact", request, pb.CompactionResponse)


async def rewrite(scene):
    await fill_keys(scene.connection, scene.sizes.keys // 10)
    await asyncio.sleep(6)


async def delete_watched(scene):
    """Deletes a tenth of the keys. Both the response and a watcher of the range receive the previous values."""
    tenth = {"key": b"k/", "range_end": b"k/%08d" % (scene.sizes.keys // 10)}
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(**tenth, prev_kv=True))
    watched = asyncio.ensure_future(scene.stream(WATCH, create, messages=2))
    await asyncio.sleep(0.1)
    await unary(KV + "DeleteRange", pb.DeleteRangeRequest(**tenth, prev_kv=True))(scene)
    await watched


async def wait(scene):
    await asyncio.sleep(6)


def until_stored(work):
    """Adds a pause to `work`, because members write a large deletion to the database after they have responded."""

    async def work_and_wait(scene):
        await work(scene)
        await asyncio.sleep(scene.sizes.keys / 100_000)

    return work_and_wait


@dataclass(frozen=True)
class Call:
    """A row of the table. The third field, `on_etcd`, is False for features that etcd lacks."""

    name: str
    work: Work
    on_etcd: bool = True
    needs_followers: bool = False
    once: bool = False  # the call changes the state, so a repetition would measure something else


CALLS = (
    Call("idle for 6 s", wait),
    Call("get of one key", unary(KV + "Range", pb.RangeRequest(key=b"k/00000000"))),
    Call("range: all keys", ranges()),
    Call("range: the first ten", ranges(limit=10)),
    Call("range: count only", ranges(count_only=True), once=True),
    Call("range: keys only", ranges(keys_only=True)),
    Call("range: ten, sorted by value", ranges(limit=10, sort_order="ASCEND", sort_target="VALUE")),
    Call("range: ten, by descending revision", ranges(limit=10, sort_order="DESCEND", sort_target="MOD")),
    Call("range: the last ten keys", ranges(limit=10, sort_order="DESCEND")),
    Call("range: all, sorted by value", ranges(sort_order="ASCEND", sort_target="VALUE")),
    Call("range: all, sorted by value, canceled", cancel_sorted_range),
    Call("range: all, descending", ranges(sort_order="DESCEND")),
    Call("range: filtered by revision", ranges(min_mod_revision=1 << 40)),
    Call(
        "range stream: all keys",
        lambda scene: scene.stream(KV + "RangeStream", pb.RangeRequest(**ALL)),
        False,
    ),
    Call("20 sorted ranges in a transaction", txn(20, SORTED)),
    Call(
        "20 sorted ranges and a put in a transaction",
        unary(KV + "Txn", pb.TxnRequest(success=[PUT_OP, *[SORTED] * 20])),
    ),
    Call(
        "compare of all keys, then a put",
        txn(1, PUT_OP, compare=[pb.Compare(**ALL, target="VERSION", result="GREATER", version=0)]),
    ),
    Call(
        "128 compares of ranges, then a put",
        txn(
            1,
            PUT_OP,
            compare=[pb.Compare(key=b"k/", range_end=b"k/00000250", result="GREATER", version=0)] * 128,
        ),
    ),
    Call("64 transactions of 128 puts", puts_in_txns),
    Call("put of 1.4 MB", unary(KV + "Put", pb.PutRequest(key=b"large", value=b"v" * 1_400_000))),
    Call("leases: list", unary(LEASE + "LeaseLeases", pb.LeaseLeasesRequest())),
    Call("leases: renewal of all", renew),
    Call(
        "leases: list the keys of a large lease",
        unary(LEASE + "LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=FULL_LEASE, keys=True)),
    ),
    Call(
        "leases: revoke a large lease",
        until_stored(unary(LEASE + "LeaseRevoke", pb.LeaseRevokeRequest(ID=FULL_LEASE))),
        once=True,
    ),
    Call("leases: all expire together", expire, once=True),
    Call("watches: open all", open_watches, once=True),
    Call("watches: one put for all watchers", put_to_watchers),
    Call("auth: enable, change all watchers' permission, disable", change_permissions, once=True),
    Call("watches: cancel all", end_watches, once=True),
    Call("watches: resume after 100 changes", resume_watches, once=True),
    Call("watches: cancel all again", end_watches, once=True),
    Call("watches: one, from the first revision", watch_history),
    Call("watches: all on one stream, on ranges", watch_ranges),
    Call("lock: one waiter per user", queue_for_lock),
    Call("election: find the leader among all keys", ask_for_leader),
    Call(
        "history: a search without a match",
        unary("/kvstore.v1.Changes/List", ChangesListRequest(**ALL, user="nobody")),
        False,
    ),
    Call(
        "history: versions of a key",
        unary("/kvstore.v1.Changes/Versions", ChangesVersionsRequest(key=b"beside")),
        False,
    ),
    Call("instances: all register, then deregister", announce, False, once=True),
    Call("auth: list of users", unary(AUTH + "UserList", pb.AuthUserListRequest())),
    Call(
        "auth: delete a role of all users",
        unary(AUTH + "RoleDelete", pb.AuthRoleDeleteRequest(role="team")),
        once=True,
    ),
    Call("status", unary(MAINTENANCE + "Status", pb.StatusRequest())),
    Call("hash of the keys", unary(MAINTENANCE + "HashKV", pb.HashKVRequest())),
    Call("hash of the database", unary(MAINTENANCE + "Hash", pb.HashRequest())),
    Call("snapshot", lambda scene: scene.stream(MAINTENANCE + "Snapshot", pb.SnapshotRequest())),
    Call("defragment", unary(MAINTENANCE + "Defragment", pb.DefragmentRequest()), once=True),
    Call("compaction", compact, once=True),
    Call("txn: a tenth of the keys, 100 in each", rewrite, once=True),
    Call("compaction after a tenth has changed", compact, once=True),
    Call("alarm: raised, listed, disarmed", alarm),
    Call("a follower catches up", catch_up, needs_followers=True, once=True),
    Call("a member is added, and removed", add_member, needs_followers=True, once=True),
    Call("leadership transfer", move_leader, needs_followers=True),
    Call("list of clients and their usage", unary("/kvstore.v1.Overview/Clients", ClientsRequest()), False),
    Call("member list", unary(CLUSTER + "MemberList", pb.MemberListRequest())),
    Call(
        "quota on all keys",
        unary("/kvstore.v1.Quota/Set", QuotaSetRequest(prefix=b"k/", keys_max=1 << 40)),
        False,
        once=True,
    ),
    Call("/readyz", page("/readyz")),
    Call("/health", page("/health")),
    Call("/metrics", page("/metrics")),
    Call("/console", page("/console"), False),
    Call(
        "the console's overview", lambda scene: scene.stream(OVERVIEW, OverviewRequest(), messages=1), False
    ),
    Call("JSON: all keys", page("/v3/kv/range", '{"key": "ay8=", "range_end": "azA="}')),
    Call("delete of a tenth, watched, with values", until_stored(delete_watched), once=True),
    Call(
        "delete of all other keys",
        until_stored(unary(KV + "DeleteRange", pb.DeleteRangeRequest(**ALL))),
        once=True,
    ),
    Call("large values: written", put_large, once=True),
    Call("large values: all, sorted by value", ranges(**LARGE, sort_order="ASCEND", sort_target="VALUE")),
    Call(
        "large values: 100 gets and a put in a transaction",
        unary(KV + "Txn", pb.TxnRequest(success=[PUT_OP, *LARGE_GETS])),
    ),
    Call("large values: a watch of their history", watch_large),
    Call("large values: hash of the keys", unary(MAINTENANCE + "HashKV", pb.HashKVRequest())),
    Call(
        "large values: revoke their lease",
        unary(LEASE + "LeaseRevoke", pb.LeaseRevokeRequest(ID=LARGE_LEASE)),
        once=True,
    ),
    Call("large values: compaction", compact, once=True),
)


async def fill_keys(connection, count):
    value = itertools.cycle(bytes((number,)) * VALUE_BYTES for number in range(7, 251, 9))
    puts = (pb.PutRequest(key=b"k/%08d" % number, value=next(value)) for number in range(count))
    await pipeline([connection], TXN, group_in_txns(puts, 100), 32)


async def fill(bench, scene):
    sizes = scene.sizes
    await fill_keys(scene.connection, sizes.keys)
    bench.say("keys written")
    await grant_leases([scene.connection], FULL_LEASE, sizes.leases, LEASE_TTL_S)
    puts = (pb.PutRequest(key=b"leased/%d" % number, lease=FULL_LEASE) for number in range(sizes.leases))
    await pipeline([scene.connection], TXN, group_in_txns(puts, 100), 4)
    await scene.ask(AUTH + "RoleAdd", pb.AuthRoleAddRequest(name="team"), pb.AuthRoleAddResponse)
    users = [f"user-{number}" for number in range(sizes.users)]
    add = (
        pb.AuthUserAddRequest(name=name, options={"no_password": True}).SerializeToString() for name in users
    )
    await pipeline([scene.connection], AUTH + "UserAdd", add, 16)
    grant = (pb.AuthUserGrantRoleRequest(user=name, role="team").SerializeToString() for name in users)
    await pipeline([scene.connection], AUTH + "UserGrantRole", grant, 16)
    await asyncio.sleep(6)  # until everything is stored
    bench.say("filled")
