"""The work of an enrollment and of an idle agent, which is counted instead of timed."""

import random

import pytest

from kvstore.hosts import joining, store
from kvstore.hosts.records import RECORDS, STATUSES, Fleet, Host, HostStatus
from kvstore.up.agent import follower as followers
from kvstore.up.agent import loop
from kvstore.up.agent import view as views
from kvstore.up.agent.health import Health
from kvstore.up.agent.presence import Presence
from kvstore.up.files import HostFiles
from kvstore.up.managed import enrollment


def record_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(arguments) or original(*arguments))
    return calls


@pytest.mark.slow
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


@pytest.mark.slow
async def test_cached_records_follow_changes_deletions_and_invalid_values(site):
    cache, choices = store.RecordCache(), random.Random(1)
    for step in range(150):
        for name in choices.sample("abcd", choices.randrange(3)):
            [value] = choices.choices([Host(name, str(step)).encode(), b"invalid", None], [5, 1, 4])
            await (site.admin.put(RECORDS + name, value) if value else site.admin.delete(RECORDS + name))
        assert (await cache.load(site.admin, [])).hosts == (await site.fleet()).hosts


@pytest.mark.slow
async def test_an_agent_skips_a_few_rounds_but_only_while_nothing_happens(site, monkeypatch):
    files = HostFiles(site.path / "web")
    files.path.mkdir()
    applicant = enrollment.prepare(files, name="web", address="127.0.0.1", is_member=False)
    state = enrollment.install(files, await joining.join(await site.token(), applicant), applicant)
    follower = followers.ManagedFollower(files, files.identity("host"), Health(), Presence())
    monkeypatch.setattr(loop, "ROUND_S", 0)
    monkeypatch.setattr(followers, "SKIP_TIMEOUT_S", 20)
    async with views.following_client(files, files.identity("host")) as client:
        for change in (
            lambda: store.write_settings(site.admin, {"a": "c"}),
            lambda: site.admin.member_add(["https://127.0.0.2:1"], learner=True),
        ):
            await follower.follow(client, state, {"status": "ready"})
            reads = record_calls(monkeypatch, views, "seems_current")
            await loop.until_next_round(follower, client, state)
            assert len(reads) == loop.SKIPPED_ROUNDS_MAX
            await change()
            assert not await follower.can_skip_round(client, state)
        await follower.follow(client, state, {"status": "unhealthy"})
        assert not await follower.can_skip_round(client, state)
