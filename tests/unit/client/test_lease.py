"""A lease session that gets no responses, because its event loop did not run or its renewals fail."""

import asyncio

from kvstore.client import LeaseSession, lease
from kvstore.client.rpc.methods import LEASE_GRANT, LEASE_REVOKE
from kvstore.pb import etcdserverpb_pb2 as pb


class Caller:
    """A fake caller that only grants and revokes leases."""

    def in_this_process(self):
        return self

    async def write(self, method, request):
        assert method is LEASE_GRANT
        return pb.LeaseGrantResponse(ID=7, TTL=request.TTL)

    async def read(self, method, *_, **__):
        assert method is LEASE_REVOKE


async def test_a_lease_is_lost_when_the_host_wakes_after_its_expiry(monkeypatch):
    now = [5.0]
    monkeypatch.setattr(lease, "_now", lambda: now[0])
    caller = Caller()
    async with LeaseSession(caller, 10) as session:
        now[0] += 9
        assert not session.is_lost
        now[0] += 1
        assert session.is_lost
    assert session.lost.is_set()


async def test_renewals_continue_after_an_unexpected_exception(monkeypatch):
    renewal_succeeded = asyncio.Event()
    failures = [KeyError("nobody expects it")]

    async def renew(*_, **__):
        if failures:
            raise failures.pop()
        renewal_succeeded.set()

    monkeypatch.setattr(lease.Renewals, "renew", renew)
    monkeypatch.setattr(lease, "_now", lambda: 5.0)  # the lease never expires, however slow the test is
    caller = Caller()
    async with LeaseSession(caller, 1):
        await asyncio.wait_for(renewal_succeeded.wait(), 10)


async def test_a_renewal_counts_from_its_request_and_not_from_its_response(monkeypatch):
    """The server may have renewed the lease at any time in between, so only the earlier time is safe."""
    now, renewed = [0.0], asyncio.Event()

    async def renew(*_, **__):
        if renewed.is_set():
            await asyncio.Event().wait()
        now[0] = 9.0
        renewed.set()

    monkeypatch.setattr(lease.Renewals, "renew", renew)
    monkeypatch.setattr(lease, "_now", lambda: now[0])
    async with LeaseSession(Caller(), 10) as session:
        now[0] = 4.0  # The first renewal is due.
        await asyncio.wait_for(renewed.wait(), 10)
        now[0] = 13.9
        assert not session.is_lost
        now[0] = 14.0
        assert session.is_lost
