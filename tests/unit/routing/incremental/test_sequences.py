"""After any sequence of changes, each stage of a router has the result that it would compute from scratch."""

from dataclasses import replace
from random import Random

import dns.message
import pytest

from kvstore.catalog.instance import Guard, Instance, State, drain_key, encode, split_address
from kvstore.catalog.instance_table import Item
from kvstore.catalog.shares import TrafficSplit, weighted
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.dns_zone import FORMER_TARGET_S, Zone
from kvstore.services.routing.setting_warnings import Setting, SettingWarnings, _settings
from kvstore.services.routing.template_rendering import as_template_instances
from kvstore.services.routing.view import View
from tests.support.routing.instance_lists import instance_lists, random_instance


def ask(zone, name, kind):
    query = dns.message.make_query(name, kind, use_edns=0)
    return dns.message.from_wire(zone.answer(query.to_wire(), "127.0.0.1", is_tcp=False))


def texts(reply):
    return sorted(record.to_text() for rrset in reply.answer for record in rrset)


@pytest.fixture(params=range(4))
def rng(request):
    return Random(request.param)


def test_view(rng):
    def item(may_drain=False):
        one = random_instance(rng, 4)
        one = replace(
            one, state=rng.choice([one.state] * 3 + [State.STARTING]), routes=(f"{one.id}.example",)
        )
        key = drain_key(one.key) if may_drain and rng.random() < 0.2 else one.key
        return Item(key, rng.choice((encode(one), None)))

    view, keys = View(keep_s=2), [Instance("web", f"i{number}", "").key for number in range(4)]
    for revision in range(1, 500):
        before, now, items = view.serving(), revision / 5, [item(True) for _ in range(rng.randrange(5))]
        match rng.randrange(7):
            case 0:
                view.load([one for one in items if one.value], revision, now, is_replaced=rng.random() < 0.5)
            case 1:
                view.add_hint(item(), revision + rng.randrange(3), now)
            case 2:
                view.remove_hint(item().key)
            case 3:
                view.set_local(item(), now + 2)
            case 4:
                view.expire(now)
            case _:
                view.apply(items, revision, now)
        expected = list(filter(None, map(view._look_up, keys)))
        assert view.serving() == [one for one in expected if one.is_serving]
        assert all(old is new for old in before for new in view.serving() if old == new)
        starting = [one for one in expected if one.state is State.STARTING and one.weight]
        assert view.starting_routes() == {
            one.routes[0] for one in starting if one.key not in view._stored.drained
        }


@pytest.mark.slow
def test_dns_answers(rng):
    now = 0
    zone = Zone("kv.internal", ["web"], ttl_s=0, random=rng, clock=lambda: now)
    targets = {f"127.0.0.{number}": f"127-0-0-{number}.web.kv.internal." for number in range(1, 7)}
    for instances in instance_lists(rng, 40):
        zone.services["web"].update(instances)
        ready = {(*split_address(one.address), one.weight) for one in instances if one.is_ready}
        ips = {ip for ip, _, weight in ready if weight}
        reply = ask(zone, "web.kv.internal", "SRV")
        assert texts(reply) == sorted(
            f"0 {weight} {port} {targets[ip]}" for ip, port, weight in ready if weight
        )
        assert {str(one[0]): str(one.name) for one in reply.additional} == {ip: targets[ip] for ip in ips}
        assert texts(ask(zone, "web.kv.internal", "A")) == sorted(ips)
        if rng.random() < 0.3:
            now += FORMER_TARGET_S
            assert {ip for name in targets.values() for ip in texts(ask(zone, name, "A"))} == {
                ip for ip, *_ in ready
            }


def test_template_instances(rng):
    results, split = [], TrafficSplit("v2", 10)
    update, container = (
        as_template_instances(results.append),
        Instance("web", "z", "10.0.0.1:9", guard=Guard()),
    )
    for instances in instance_lists(rng, 40):
        update([*instances, container])
        as_template_instances(results.append)([*instances, container])
        assert results[-2] == results[-1]
        assert weighted(results[-2], split)[-1] is weighted(results[-1], split)[-1]
        assert results[-2][-1] is results[0][-1]


def test_warnings(rng):
    for _ in range(20):
        warnings, expected = SettingWarnings(dict.fromkeys(Setting, "it is ignored")), set()
        for instances in instance_lists(rng, 10):
            warnings.update(Directory({"web": instances}, is_restricted=True), {"web"})
            expected.update(("web", setting) for setting in _settings(instances))
            assert warnings._warned == expected
