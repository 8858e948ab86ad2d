"""An upstream failure ends exactly the watches that it applies to, and a slow reader causes no rereading."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.client.errors import (
    Compacted,
    InvalidAuthToken,
    PermissionDenied,
    RequestTimeout,
    StoreReplaced,
    TooManyOperations,
    WatchCanceled,
)
from kvstore.client.watch_state import WatchState
from kvstore.member.api.services.watch import WATCHES_PER_STREAM_MAX
from kvstore.pb.etcdserverpb_pb2 import (
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.relay import client_watch, range_reads
from kvstore.relay.source_pool import REFRESH_INTERVAL_S
from kvstore.relay.watch_source import READ_AHEAD_BYTES
from kvstore.rpc import Status
from tests.unit.relay.watched_store import VALUE, UpstreamWatch, last_response, revisions, settle
from tests.unit.relay.watched_store import store as store

EXPIRED = InvalidAuthToken("etcdserver: invalid auth token")


@pytest.mark.parametrize(
    ("failure", "survivors"),
    [
        (WatchCanceled("etcdserver: permission denied"), {"narrow"}),
        (WatchCanceled("the previous values do not fit"), {"narrow", "without_prev_kv", "filtered"}),
        (Compacted(compact_revision=101), {"same", "narrow", "without_prev_kv", "filtered"}),
        (Compacted(compact_revision=102), set()),
        (StoreReplaced(compact_revision=5), set()),
    ],
)
async def test_a_failure_ends_only_the_watches_that_it_applies_to(store, failure, survivors):
    streams = {
        "same": await store.connect(prev_kv=True),
        "narrow": await store.connect(key=b"a/1", range_end=b"", prev_kv=True),
        "filtered": await store.connect(prev_kv=True, filters=["NODELETE"]),
        "without_prev_kv": await store.connect(),
    }
    (shared,) = store.watches
    shared.failure, store.revision = failure, 102
    await settle()
    for name, stream in streams.items():
        expected = ([101, 102], False) if name in survivors else ([], True)
        assert (revisions(stream), last_response(stream).canceled) == expected, name


async def test_clients_that_resume_together_share_one_read_of_the_history(store):
    streams = await asyncio.gather(*(store.connect(start_revision=start) for start in range(90, 99)))
    assert list(map(revisions, streams)) == [list(range(start, 101)) for start in range(90, 99)]
    assert store.events_read == 11


async def test_the_history_is_read_once_and_only_as_fast_as_the_client_reads(store):
    connecting = asyncio.create_task(store.connect(start_revision=1))
    await asyncio.sleep(0)
    (stream,) = store.relay.streams
    stream.call.buffered_bytes = 1 << 30
    await connecting
    assert 0 < store.events_read <= READ_AHEAD_BYTES // len(VALUE) + 1
    stream.call.buffered_bytes = 0
    stream.drained()
    await settle()
    assert (revisions(stream), store.events_read) == (list(range(1, 101)), 100)


async def test_a_client_that_reconnects_with_an_expired_token_is_told_to_log_in(store):
    bystander = await store.connect()
    store.rejection = EXPIRED
    assert (await store.connect(start_revision=50)).call.ended[0] == Status.UNAVAILABLE
    reason = last_response(await store.connect(start_revision=50)).cancel_reason
    assert reason == "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
    store.revision += 1
    await settle()
    assert revisions(bystander) == [101]


@pytest.mark.parametrize("rejection", [None, EXPIRED])
async def test_a_new_stream_shares_a_source_only_while_its_token_is_valid(store, rejection):
    await store.connect()
    store.rejection, store.caller.read = rejection, AsyncMock(side_effect=rejection)
    assert last_response(await store.connect()).canceled == bool(rejection)


async def test_a_revocation_ends_no_open_watch_and_spares_a_narrower_one(store):
    bystander = await store.connect()
    store.caller.read.side_effect = [PermissionDenied("etcdserver: permission denied")]
    narrow = await store.connect(key=b"a/1", range_end=b"")
    store.revision += 1
    await settle()
    assert (revisions(bystander), revisions(narrow), len(store.watches)) == ([101], [101], 2)


def create(stream, count=1):
    for _ in range(count):
        stream.message(
            WatchRequest(create_request={"key": b"a/1", "start_revision": 101}).SerializeToString()
        )


async def test_each_burst_of_further_watches_needs_one_check(store):
    stream = await store.connect()
    for burst in (1, 2):
        create(stream, 5)
        await settle()
        assert (len(stream.call.sent), store.caller.read.call_count) == (1 + 5 * burst, burst)


@pytest.mark.parametrize("verdict", [None, PermissionDenied("etcdserver: permission denied")])
async def test_a_watch_gets_nothing_until_a_member_has_answered_its_check(store, monkeypatch, verdict):
    monkeypatch.setattr(client_watch, "RECHECK_INTERVAL_S", 0)
    await store.connect()
    store.caller.read.side_effect, store.revision = RequestTimeout("no response"), 101
    stream = await store.connect()
    assert not stream.call.sent and store.caller.read.call_count > 1
    store.caller.read.side_effect = store.rejection = verdict
    await settle()
    assert (revisions(stream), last_response(stream).canceled) == (([], True) if verdict else ([101], False))


@pytest.mark.parametrize("rejection", [None, WatchCanceled("etcdserver: permission denied", refused=True)])
async def test_a_stream_that_has_outlived_its_token_is_checked_on_the_login_stream(store, rejection):
    stream, pool = await store.connect(), store.relay.pool
    login = pool.logins["t"]
    login.stream, login.watch = Mock(), lambda key, start_revision=0, **_: watch(key, start_revision)
    watch, store.watch = store.watch, Mock(side_effect=EXPIRED)
    store.caller.read.side_effect = EXPIRED
    create(stream)
    await settle()
    store.rejection = rejection
    create(stream)
    await settle()
    assert [WatchResponse.FromString(data).canceled for data in stream.call.sent] == [
        False,
        False,
        bool(rejection),
    ]
    assert sum(source.token == login.alias and source.is_shared for source in pool.sources) == (not rejection)


@pytest.mark.parametrize("limit", [1, 8, 100])
async def test_a_low_limit_of_operations_is_no_revocation(store, limit):
    def check(method, request, leader):
        if len(request.failure) > limit:
            raise TooManyOperations("etcdserver: too many operations in txn request")

    pool, store.caller.read.side_effect = store.relay.pool, check
    sources = [pool.open("token", b"%d" % number, b"") for number in range(200)]
    for _ in range(2):
        store.caller.read.reset_mock()
        assert all(await asyncio.gather(*map(pool.check_access, sources)))
    assert max(len(call.args[1].failure) for call in store.caller.read.call_args_list) <= limit


async def test_concurrent_checks_of_one_token_share_their_requests(store):
    pool, keys = store.relay.pool, [b"%d" % number for number in range(200)]
    sources = [pool.open("token", key, b"") for key in keys]
    await asyncio.gather(*map(pool.check_access, sources))
    requests = [call.args[1] for call in store.caller.read.call_args_list]
    assert [len(request.failure) for request in requests] == [128, 72]
    assert {read.request_range.key for request in requests for read in request.failure} == set(keys)


async def test_a_short_lag_does_not_wait_for_the_history_of_another_client(store):
    store.revision = 100_000
    _, recent = await asyncio.gather(store.connect(start_revision=1), store.connect(start_revision=99_999))
    assert revisions(recent) == [99_999, 100_000]


@pytest.mark.parametrize(("start_revision", "expected"), [(101, [100]), (102, [])])
async def test_progress_is_never_below_the_start_of_a_watch(store, start_revision, expected):
    stream = await store.connect()
    await store.connect(key=b"b", range_end=b"")
    for watch in store.watches:
        watch.is_connected = False  # The source then reports its last revision without a request.
    request = WatchCreateRequest(key=b"b", start_revision=start_revision)
    stream.message(WatchRequest(create_request=request).SerializeToString())
    await settle()
    stream.watches[1].source.log.revision = 101
    stream.message(WatchRequest(progress_request={}).SerializeToString())
    await settle()
    assert [WatchResponse.FromString(data).header.revision for data in stream.call.sent[2:]] == expected


@pytest.mark.parametrize("is_quiet", [False, True])
async def test_only_a_quiet_source_refreshes_its_revision(store, is_quiet):
    await store.connect()
    store.relay.pool.check_connections(
        asyncio.get_running_loop().time() + is_quiet * (REFRESH_INTERVAL_S + 1)
    )
    await settle()
    assert bool(store.progress_requests) == is_quiet


@pytest.mark.parametrize(("compact_revision", "is_kept"), [(90, True), (105, False)])
async def test_a_client_that_learns_of_a_compaction_reads_no_older_cache(store, compact_revision, is_kept):
    await store.connect()
    (live,) = store.relay.pool.sources
    live.cache, store.rejection = object(), Compacted(compact_revision=compact_revision)
    assert last_response(await store.connect(start_revision=50)).compact_revision == compact_revision
    assert (live.cache is not None) == is_kept


@pytest.mark.parametrize(
    ("client_count", "is_slow", "is_kept"), [(1, False, False), (1, True, True), (2, False, True)]
)
async def test_the_log_keeps_only_shared_or_undelivered_events(store, client_count, is_slow, is_kept):
    stream, *_ = [await store.connect() for _ in range(client_count)]
    stream.call.buffered_bytes, store.revision = is_slow << 30, 103
    await settle()
    assert store.relay.pool.sources[0].has_events_from(103) == is_kept
    stream.call.buffered_bytes = 0
    stream.drained()
    await settle()
    assert (revisions(stream), store.events_read) == ([101, 102, 103], 3)


async def test_only_waiting_requests_count_toward_the_limit_of_a_stream(store):
    stream = await store.connect()
    request = WatchRequest(create_request={"key": bytes(1 << 20), "start_revision": -1}).SerializeToString()
    for count in (40, 40, 70):
        assert not stream.call.ended
        for _ in range(count):
            stream.message(request)
        await settle()
    assert stream.call.ended[0] == Status.RESOURCE_EXHAUSTED


async def test_the_limit_of_a_stream_admits_the_requests_for_all_of_its_watches_together(store):
    stream = await store.connect()
    request = WatchRequest(create_request={"key": bytes(100), "start_revision": 101}).SerializeToString()
    for _ in range(WATCHES_PER_STREAM_MAX - 1):
        stream.message(request)
    assert not stream.call.ended
    stream.cancelled()


async def test_a_client_that_long_polls_needs_no_second_upstream_watch(store):
    (await store.connect()).cancelled()
    await settle()
    store.revision = 102
    await settle()
    assert (revisions(await store.connect()), len(store.watches)) == ([101, 102], 1)
    assert not store.relay.pool.sources[0].has_events_from(102)


@pytest.mark.parametrize(("agent", "resumes"), [("grpc-go/1.59.0", True), ("grpc-node-js/1.9.0", False)])
async def test_a_rejected_token_ends_the_stream_only_if_the_client_resumes_it(store, agent, resumes):
    stream = await store.connect(agent)
    login = store.relay.pool.logins["t"]
    login.stream, login.watch, store.rejection = Mock(), store.watch, EXPIRED
    stream.message(WatchRequest(create_request={"key": b"b"}).SerializeToString())
    await settle()
    assert (bool(stream.call.ended), last_response(stream).canceled) == (resumes, not resumes)


async def cached(store, monkeypatch):
    """Returns a function that reads a cached key, and a list with a future for each token check."""
    monkeypatch.setattr(range_reads, "CHECK_WAIT_S", 60)
    monkeypatch.setattr(range_reads, "TOKEN_TRUST_S", 0)
    await store.connect()
    (source,), checks = store.relay.pool.sources, []
    source.cache = range_reads.RangeCache(source)
    source.cache.load([], 100)
    forwarder = Mock()
    forwarder.unary.return_value.handler = lambda call, data: call.forwarded()
    reads = range_reads.RangeReads(forwarder, store.relay.pool)

    def check(*arguments, **options):
        checks.append(asyncio.get_running_loop().create_future())
        return checks[-1]

    async def read():
        call = Mock(metadata={"token": "t"})
        reads.range(call, RangeRequest(key=b"a/1", serializable=True).SerializeToString())
        await settle()
        return call

    store.caller.read = check
    return read, checks


async def test_allowed_values_are_served_during_a_check_until_it_rejects_the_token(store, monkeypatch):
    read, checks = await cached(store, monkeypatch)
    store.relay.pool.sources[0].log.revision = 105  # Progress alone changes no value.
    assert all([(await read()).reply.called for _ in range(3)])
    (check,) = checks
    check.set_exception(EXPIRED)
    await settle()
    call = await read()
    assert call.forwarded.called and not call.reply.called


@pytest.mark.parametrize("is_valid", [True, False])
async def test_a_new_value_waits_for_a_check_that_began_after_it(store, monkeypatch, is_valid):
    read, checks = await cached(store, monkeypatch)
    await read()
    store.revision += 1
    await settle()
    call = await read()
    checks[0].set_result(None)
    await settle()
    assert not call.reply.called
    if is_valid:
        checks[1].set_result(None)
    else:
        checks[1].set_exception(EXPIRED)
    await settle()
    assert (call.reply.called, call.forwarded.called) == (is_valid, not is_valid)
    assert (await read()).reply.called == is_valid
    if is_valid:
        checks[2].set_result(None)


@pytest.mark.parametrize("is_connected", [True, False])
async def test_without_a_verdict_the_cache_serves_only_allowed_values(store, monkeypatch, is_connected):
    read, checks = await cached(store, monkeypatch)
    monkeypatch.setattr(range_reads, "CHECK_WAIT_S", 0)

    async def revisions_read():
        response = RangeResponse.FromString((await read()).reply.call_args.args[0])
        return response.header.revision, [kv.mod_revision for kv in response.kvs]

    store.revision = 101
    await settle()
    assert await revisions_read() == (100, [])
    store.revision = 102
    await settle()
    checks[0].set_result(None)  # This check began before the second change.
    await settle()
    store.watches[0].is_connected = is_connected
    assert await revisions_read() == (101, [101])
    for check in checks[1:]:
        check.set_exception(RequestTimeout("no response"))
    await settle()
    store.watches[0].is_connected = False
    assert await revisions_read() == (101, [101])


async def test_a_cache_that_no_client_reads_does_not_accumulate_changes(store, monkeypatch):
    await cached(store, monkeypatch)
    store.revision += range_reads.UNCHECKED_BYTES_MAX // len(VALUE) + 1
    await settle()
    assert store.relay.pool.sources[0].cache is None


async def test_only_periodic_progress_is_passed_on(store):
    stream = await store.connect(progress_notify=True)
    (source,), (watch,) = store.relay.pool.sources, store.watches
    watch._state = WatchState(WatchCreateRequest(key=b"a/"))
    watch._state.feed(WatchResponse(header={"revision": 100}, created=True))
    for watch_id, is_passed_on in [(-1, False), (0, True), (-1, False)]:
        stream.call.sent.clear()
        (batch,) = watch._state.feed(WatchResponse(header={"revision": 100}, watch_id=watch_id)).batches
        source._receive(batch)
        await settle()
        assert bool(stream.call.sent) == is_passed_on


async def test_an_upstream_watch_holds_up_no_request_of_the_shared_connection(store, monkeypatch):
    monkeypatch.setattr(UpstreamWatch, "__aenter__", enter := AsyncMock())
    await store.connect(progress_notify=True)
    assert store.watches and not enter.called
