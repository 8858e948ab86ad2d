"""Hints for one key range do not delay those for another, in a member or in the gRPC proxy."""

from collections import deque

from kvstore.member.api.hint_delivery import HintDelivery
from kvstore.shared.scheduler import STEP_ITEMS
from tests.support.fakes import FakeCall


class CountingCall(FakeCall):
    writes = 0

    def send(self, message):
        self.send_all([message])

    def send_all(self, messages):
        self.writes += 1
        self.sent += messages


def subscribe(delivery, prefix):
    call = CountingCall({})
    return call, delivery.subscribe(call, prefix + b"/", prefix + b"0")


def test_a_deployment_delays_the_router_of_another_service_by_one_step():
    due = deque()
    delivery = HintDelivery(due.append)
    routers = [subscribe(delivery, b"web")[0] for _ in range(4 * STEP_ITEMS)]
    other, _ = subscribe(delivery, b"api")
    hints = [b"%d" % number for number in range(100)]
    for hint in hints:
        assert delivery.publish(b"web/" + hint, hint)
    assert delivery.publish(b"api/1", b"api") and not delivery.publish(b"db/1", b"db")
    assert sum(router.writes for router in routers) == STEP_ITEMS and len(due) == 1
    due.popleft()()
    assert other.sent == [b"api"] and not routers[-1].sent
    while due:
        due.popleft()()
    assert all(router.sent == hints and router.writes <= 2 for router in routers)


def test_the_next_router_of_a_range_takes_the_place_of_one_that_leaves():
    delivery = HintDelivery([].append, subscribers_per_range_max=2)
    calls, subscribers = zip(*(subscribe(delivery, b"web") for _ in range(5)))
    other, other_subscriber = subscribe(delivery, b"api")
    delivery.publish(b"web/1", b"1")
    delivery.publish(b"api/1", b"api")
    delivery.unsubscribe(subscribers[2])
    delivery.unsubscribe(subscribers[0])
    delivery.publish(b"web/2", b"2")
    assert [call.sent for call in calls] == [[b"1"], [b"1", b"2"], [], [b"2"], []]
    assert other.sent == [b"api"]
    for subscriber in (*subscribers, other_subscriber):
        delivery.unsubscribe(subscriber)
    assert not delivery.has_subscribers
