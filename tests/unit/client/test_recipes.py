"""Tests locks and views against a fake store that fails at chosen points."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.client import LeaseLost, OutcomeUnknown, PutResult, RangeResult, TxnResult, Unreachable
from kvstore.client.recipes import Lock, View
from kvstore.client.recipes.singleton import exclusive


class Store:
    """A fake client that also acts as its own lease. Each transaction returns or raises the next of `answers`."""

    id, is_lost, has_ended = 7, False, False
    caller = SimpleNamespace(settings=SimpleNamespace(timeout_s=5))

    def __init__(self, *answers):
        self.answers = list(answers)
        self.lost = asyncio.Event()

    def lease(self, ttl_s):
        return self

    async def _open(self):
        pass

    _wait_until_renewed = _open

    def _stop_renewing(self):
        pass

    async def _revoke_with(self, caller):
        self.has_ended = True

    async def txn(self, compare, *_):
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


NO_EARLIER_WAITERS = RangeResult(5, [], False, 0)
ACQUIRED = TxnResult(5, True, [PutResult(5, None), NO_EARLIER_WAITERS])


async def test_lock_survives_a_write_with_an_unknown_outcome():
    store = Store(OutcomeUnknown(), ACQUIRED, ACQUIRED)
    async with Lock(store, "job") as lock:
        assert lock.token == 5


async def test_releasing_a_lost_lock_sends_no_request():
    store = Store(ACQUIRED)
    with pytest.raises(LeaseLost, match="the lease of 'job' was lost"):
        async with Lock(store, "job"):
            store.is_lost = True


async def test_failed_release_does_not_raise():
    store = Store(ACQUIRED, Unreachable("nobody answers"))
    async with Lock(store, "job") as lock:
        pass
    assert (lock.token, store.has_ended, store.answers) == (0, True, [])


@pytest.mark.parametrize("error", [TimeoutError, KeyError])
async def test_exclusive_propagates_the_error_of_its_function(error):
    """A TimeoutError of the function must not be mistaken for a lock that another caller holds."""

    async def job():
        raise error

    store = Store(ACQUIRED, ACQUIRED)
    with pytest.raises(error):
        await exclusive(lambda: Lock(store, "job"), job)()
    assert store.has_ended


async def test_a_view_that_cannot_continue_reports_an_error():
    async def get(*_, **__):
        return NO_EARLIER_WAITERS

    client = SimpleNamespace(get=get)  # has no watch(), so the view fails
    client.caller = SimpleNamespace(outage=None, settings=SimpleNamespace(timeout_s=5))
    async with View(client, "config/") as view:
        with pytest.raises(AttributeError):
            async for _ in view.changes():
                pass
        with pytest.raises(AttributeError):
            len(view)
