"""Decides which replies a client gets on one stream, and when. Pure: `now` is passed in, in seconds.

    receive(request)        changes the subscriptions, and notes whether the last reply was accepted or rejected
    next_replies(snapshot)  the replies to send now; usually none

Requests and replies are the protobuf messages of envoy.service.discovery.v3.

There is no queue. Replies are made from the difference between the current snapshot and what the client was sent, so a
client that reads slowly skips intermediate states, and the server uses no memory for those states.
"""

from collections.abc import Mapping
from typing import Any

from kvstore.services.routing.xds.kinds import Journal, Kind, Nack, Snapshot
from kvstore.services.routing.xds.subscriptions import Subscription

MAX_ERROR_CHARACTERS = 2000
MAX_WARMING_S = 1.0
"""How long routes are held back until Envoy has the endpoints of a new cluster. Until then the cluster is *warming*,
and Envoy responds with 503 to requests for it. The limit matters only if Envoy rejects the cluster.
"""


class Stream:
    """One client's stream, with a Subscription for each kind that it has asked for."""

    def __init__(
        self, subscription_class: type[Subscription], journals: Mapping[Kind, Journal] | None = None
    ) -> None:
        self._journals = journals or {}  # without a journal, all resources are compared
        # When to call next_replies() again to send a reply that is being held back, or None if there is no such reply.
        self.deadline: float | None = None
        self.subscription_class = subscription_class  # selects the state-of-the-world or the delta protocol
        self._subscriptions: dict[Kind, Subscription] = {}
        self._reply_count = 0
        self._warming_clusters: set[str] = set()  # new clusters whose endpoints have not been sent
        self._warming_until = 0.0

    def receive(self, request: Any, now: float) -> Nack | None:
        """Returns a Nack if the request rejects a reply. Raises TooManyNames."""
        kind = Kind(request.type_url)
        subscription = self._subscriptions.get(kind)
        if subscription is None:
            subscription = self._subscriptions[kind] = self.subscription_class(kind)
            subscription.begin(request)
            return None
        nack, is_last = None, request.response_nonce == subscription.nonce
        if request.HasField("error_detail"):
            error = " ".join(request.error_detail.message.split())[:MAX_ERROR_CHARACTERS] or "no reason given"
            nack = Nack(
                kind,
                tuple(subscription.changed) if is_last else (),
                error,
                subscription.backoff.rejected(now),
            )
        elif request.response_nonce and is_last:
            subscription.backoff.accepted()
        subscription.change(request)
        return nack

    def next_replies(self, snapshot: Snapshot | None, now: float) -> list[Any]:
        """Returns the replies that are due. There are none while `snapshot` is None because instances are unknown."""
        self.deadline = None
        if snapshot is None:
            return []
        replies = []
        for kind in Kind:
            if (subscription := self._subscriptions.get(kind)) is None:
                continue
            if kind is Kind.ROUTE and subscription.nonce and self._is_warming(now):
                self.deadline = min(self.deadline or self._warming_until, self._warming_until)
                continue
            reply = subscription.next_reply(snapshot[kind], self._journals.get(kind), now)
            if subscription.held_until is not None:
                self.deadline = min(self.deadline or subscription.held_until, subscription.held_until)
            if reply is None:
                continue
            if kind is Kind.CLUSTER and Kind.ENDPOINTS in self._subscriptions:
                # After a cluster changes, Envoy waits for the cluster's endpoints, even if they are unchanged.
                self._subscriptions[Kind.ENDPOINTS].send_again(subscription.changed)
            if kind is Kind.CLUSTER and subscription.is_wildcard and subscription.nonce:
                self._warming_clusters.update(name for name in subscription.changed if name in snapshot[kind])
                self._warming_until = now + MAX_WARMING_S
            self._reply_count += 1
            reply.nonce = subscription.nonce = str(self._reply_count)
            replies.append(reply)
        return replies

    def _is_warming(self, now: float) -> bool:
        if now >= self._warming_until:
            self._warming_clusters.clear()
        elif (endpoints := self._subscriptions.get(Kind.ENDPOINTS)) is not None:
            self._warming_clusters = {name for name in self._warming_clusters if name not in endpoints.sent}
        return bool(self._warming_clusters)
