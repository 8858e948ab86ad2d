"""A proxy reports only when it connects and while an instance drains."""

import asyncio
from collections import Counter

from kvstore.services.routing.hints import RECOUNT_S, DrainReporter


async def test_reports_follow_the_drains():
    state, counts, counted = [5, {}], Counter({b"old": 2, b"new": 9}), []

    def count_requests(service, streams):
        counted.append(service)
        return Counter() if streams else counts

    reporter = DrainReporter(lambda: tuple(state), count_requests, asyncio.Event())
    reports = reporter.reports()

    async def next_after_silence(change):
        pending = asyncio.ensure_future(anext(reports))
        assert not (await asyncio.wait([pending], timeout=2 * RECOUNT_S))[0]
        change()
        report = await asyncio.wait_for(pending, 10)
        return report.revision, dict(report.request_counts)

    def drain():
        assert not counted
        state[:] = 6, {"web": {b"old"}}
        reporter.drained.set()

    assert (await anext(reports)).revision == 0  # The saved state may still apply.
    assert await next_after_silence(reporter.listed.set) == (5, {})
    assert await next_after_silence(drain) == (6, {"old": 2})
    assert await next_after_silence(counts.clear) == (6, {})


async def test_stream_counts_never_make_a_report_too_large():
    async def report_for(instance_count):
        keys = {b"/kvstore/services/web/%d" % number for number in range(instance_count)}
        listed = asyncio.Event()
        listed.set()
        reporter = DrainReporter(
            lambda: (5, {"web": keys}), lambda _, streams: Counter(keys if streams else ()), listed
        )
        return await anext(reporter.reports())

    assert len((await report_for(2)).stream_counts) == 2
    assert not (await report_for(1000)).stream_counts
