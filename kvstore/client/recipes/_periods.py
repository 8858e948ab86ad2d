"""Lets the leader of a periodic job claim each period once.

The key NAME/last-period holds the start of the last claimed period in Unix milliseconds, and the claimant's fencing
token. It is written before the function is called, so no period gets a second run. A leader that cannot call the
function after all withdraws its claim, so that the period is not recorded without a run.
"""

import contextlib
import math
import time

from kvstore.client.arguments import to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientError
from kvstore.client.recipes.election import Leadership
from kvstore.client.results import KeyValue
from kvstore.client.rpc.repeat import until_known
from kvstore.client.threads.cancellation import finish

CLOCK_CHECK_S = 10.0
"""The longest sleep in seconds, so that a step of the clock is noticed. Smaller clock skew is not reported."""


class Periods:
    """Consecutive intervals of `period_s` seconds, counted from the Unix epoch."""

    def __init__(self, period_s: float) -> None:
        if not 0.001 <= period_s < math.inf:
            raise ValueError(f"invalid period_s {period_s!r}: expected at least 0.001 seconds")
        self.length_s = period_s
        self._length_ms = round(period_s * 1000)

    async def claim_next(self, leadership: Leadership) -> None:
        """Waits for an unclaimed period, and claims it. Raises ClientError, or ValueError for an unusable record."""
        key = leadership._name + b"/last-period"
        while True:
            kvs = (await leadership._client.get(key)).kvs
            record = kvs[0] if kvs else None
            last_ms = -1 if record is None else _parse(key, record.value)
            start_ms = self._start_ms()
            if start_ms <= last_ms:
                await leadership.sleep(min((start_ms + self._length_ms) / 1000 - time.time(), CLOCK_CHECK_S))
            # A claim that outlasted its period is dropped, because the next period would see two runs.
            elif await _claim(leadership, key, record, start_ms) and self._start_ms() == start_ms:
                return

    def _start_ms(self) -> int:
        return int(time.time() * 1000) // self._length_ms * self._length_ms


def _parse(key: bytes, value: bytes) -> int:
    """Reads a period record. Format 1 is the start in Unix milliseconds, a space, and the fencing token."""
    start = value.partition(b" ")[0]
    if not start.isdigit():
        raise ValueError(f"the key {to_text(key)!r} does not hold a period: delete the key")
    if (ahead_s := int(start) / 1000 - time.time()) > CLOCK_CHECK_S:
        raise ValueError(
            f"the period in {to_text(key)!r} is {ahead_s:.0f} s ahead of this host's clock: "
            "correct the clock, or delete the key if another host's clock was wrong"
        )
    return int(start)


async def _claim(leadership: Leadership, key: bytes, record: KeyValue | None, start_ms: int) -> bool:
    """Replaces `record`, and returns whether that succeeded. If it raises an exception, it restores the record."""
    client, value = leadership._client, b"%d %d" % (start_ms, leadership.token)
    conditions = [
        leadership.held,
        Compare.mod_revision(key) == (0 if record is None else record.mod_revision),
    ]

    async def withdraw() -> None:
        restore = Op.delete(key) if record is None else Op.put(key, record.value)
        await until_known(lambda: client.txn([Compare.value(key) == value], [restore]))

    try:
        result = await until_known(lambda: client.txn(conditions, [Op.put(key, value)]))
        # An attempt whose response was lost may have written the value.
        is_claimed = result.succeeded or await client.value(key) == value
        for hold in leadership._holds.granted():
            await hold.session._wait_until_renewed()
        if not leadership.is_held:
            raise leadership._loss()
    except BaseException:
        with contextlib.suppress(ClientError):
            await finish(withdraw(), client.caller.settings.timeout_s)
        raise
    return is_claimed
