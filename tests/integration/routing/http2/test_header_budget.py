"""The headers of the open streams of a connection share one budget."""

from kvstore.services.proxy.http2.session import LARGE_HEADS
from kvstore.services.proxy.messages import MAX_HEAD_BYTES


async def test_a_closed_stream_returns_its_part_of_the_budget(start):
    client = await (await start()).connect()
    headers = [(f"x-{number}", "a" * (MAX_HEAD_BYTES // 16)) for number in range(8)]
    for _ in range(3 * LARGE_HEADS):  # Together, the requests have 1.5 times the budget.
        assert (await client.request("/bytes/1", headers).closed()).status == 200
