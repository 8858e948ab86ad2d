"""The work of an enrollment, which is counted instead of timed."""

import random

import pytest

from kvstore.hosts import store, users
from kvstore.hosts.records import RECORDS, STATUSES, Fleet, Host, HostStatus


def record_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(arguments) or original(*arguments))
    return calls


@pytest.mark.deep
async def test_an_enrollment_fetches_as_many_keys_in_a_large_fleet_as_in_a_small_one(site, monkeypatch):
    token, fetched = await site.token(), record_calls(monkeypatch, Fleet, "_add")

    async def count_keys():
        await site.machine().join(token)
        fetched.clear()
        await (await site.machine().join(token)).renew()
        return len(fetched)

    in_small_fleet = await count_keys()
    for name in map(str, range(30)):
        await site.admin.put(RECORDS + name, Host(name, name).encode())
        await site.admin.put(STATUSES + name, HostStatus().encode())
    assert await count_keys() == in_small_fleet > 0


@pytest.mark.deep
async def test_cached_records_follow_changes_deletions_and_invalid_values(site):
    cache, choices = store.RecordCache(), random.Random(1)
    for step in range(150):
        for name in choices.sample("abcd", choices.randrange(3)):
            [value] = choices.choices([Host(name, str(step)).encode(), b"invalid", None], [5, 1, 4])
            await (site.admin.put(RECORDS + name, value) if value else site.admin.delete(RECORDS + name))
        assert (await cache.load(site.admin, [])).hosts == (await site.fleet()).hosts


@pytest.mark.slow
async def test_the_enrollment_of_a_plain_host_lists_no_roles(site, monkeypatch):
    token = await site.token()
    listings = record_calls(monkeypatch, users, "revoked")
    await (await site.machine().join(token)).renew()
    assert not listings
    await site.first.renew()
    assert listings


@pytest.mark.slow
async def test_the_renewal_of_a_plain_host_involves_no_other_record(site, monkeypatch):
    machine = await site.machine().join(await site.token())
    scans, commits = (
        record_calls(monkeypatch, store.RecordCache, "load"),
        record_calls(monkeypatch, store, "commit"),
    )
    await machine.renew()
    assert not scans and RECORDS not in commits[-1][-1]
    await site.first.renew()
    assert scans and RECORDS in commits[-1][-1]
