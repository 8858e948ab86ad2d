"""Client streams, for watches and for lease renewals. What they receive is recorded in the history."""

from kvstore.guarantees.history import Received, Renewal, Violation, WatchRecord
from kvstore.pb import etcdserverpb_pb2 as pb

WATCH, KEEP_ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"


class WatchClient:
    """A stream with one or more watches. One in five is read slowly."""

    def __init__(self, session, requests, mod_revisions=None):
        """If `mod_revisions` is given, arriving events keep it updated with the newest revision of each key."""
        self.session = session
        self.records = []
        self._mod_revisions = mod_revisions if mod_revisions is not None else {}
        self._waiting = []  # the watches whose creation is not confirmed yet
        self._by_id = {}
        self._canceled_ids = set()  # the watches that this client has asked to cancel
        clients, random = session.clients, session.random
        slow = random.random() < 0.2
        self._stream = clients.servers.stream(
            session.member,
            WATCH,
            self,
            read_interval_s=random.uniform(0.01, 0.3) if slow else 0.0,
            buffer_scale=random.choice((1, 1 << 14, 1 << 16)) if slow else 1,
        )
        clients.streams.append(self)
        self._requests = list(requests)
        self.ended = self._stream is None
        for request in () if self.ended else self._requests:
            record = WatchRecord(f"{session.name} n{session.member}", request, clients.simulator.next_order())
            clients.history.watches.append(record)
            self.records.append(record)
            self._waiting.append(record)
            self._send(pb.WatchRequest(create_request=request))

    def _send(self, request):
        if not self.ended:
            self._stream.send_to_server(request.SerializeToString())

    def on_message(self, data, order):
        response = pb.WatchResponse.FromString(data)
        received = Received(response, order)
        if (
            response.canceled
            and not response.compact_revision
            and response.watch_id not in self._canceled_ids
        ):
            # The checker expects no more events after a cancellation, and does not know who has requested it.
            raise Violation("watch reliable", f"{self.session.name}: canceled without a cause: {response}")
        if response.created:
            record = self._waiting.pop(0)
            record.responses.append(received)
            if not response.canceled:
                assert response.watch_id not in self._by_id, f"id {response.watch_id} twice on one stream"
                self._by_id[response.watch_id] = record
            return
        if response.watch_id == -1:
            for record in self._by_id.values():
                record.responses.append(received)
            return
        record = self._by_id[response.watch_id]
        record.responses.append(received)
        if response.canceled:
            del self._by_id[response.watch_id]
            if response.compact_revision and not self._by_id and not self._waiting:
                self.close()
        for event in response.events:
            if event.type:
                self._mod_revisions.pop(event.kv.key, None)
            else:
                self._mod_revisions[event.kv.key] = event.kv.mod_revision

    def resume_requests(self):
        """Returns requests that continue the watches after their last event, as a client library does at another
        member."""
        requests = []
        for record in self.records:
            responses = [each.response for each in record.responses if not each.response.canceled]
            events = [event for each in responses if not each.fragment for event in each.events]
            request = pb.WatchCreateRequest()
            request.CopyFrom(record.request)
            if events:
                request.start_revision = events[-1].kv.mod_revision + 1
            requests.append(request)
        return requests or self._requests

    def request_progress(self):
        request = pb.WatchRequest()
        request.progress_request.SetInParent()
        self._send(request)

    def cancel_one(self):
        if self._by_id:
            request = pb.WatchRequest()
            request.cancel_request.watch_id = self.session.random.choice(sorted(self._by_id))
            self._canceled_ids.add(request.cancel_request.watch_id)
            self._send(request)

    def maybe_close(self):
        if self.session.random.random() < 0.6 and not self.session.clients.is_stopping:
            self.close()

    def close(self):
        if not self.ended:
            self.ended = True
            self._stream.close()

    def on_end(self, error):
        if error not in ("lost", "Stopped", "NoLeader", "NoDataYet"):
            raise Violation("watch reliable", f"{self.session.name}: the member ended the stream: {error}")
        self.ended = True

    def read_fast(self):
        """Stops reading slowly, so that all events arrive before the run ends."""
        if not self.ended:
            self._stream.read_interval_s = 0.0

    @property
    def is_behind(self):
        """Whether the stream has more than one unread message."""
        return not self.ended and len(self._stream.unread) > 1

    @property
    def is_compacted(self):
        """Whether a watch of the stream was canceled because its revision is compacted."""
        return any(each.response.compact_revision for record in self.records for each in record.responses)

    def mark_complete(self):
        """Tells the checkers that the open watches of this stream must have received every event."""
        if not self.ended:
            assert not self._waiting, f"{self.session.name}: a watch was never created"
            for record in self._by_id.values():
                record.complete = True


class KeepAliveClient:
    """A stream that renews one lease. It is opened when needed; responses come in the order of the requests."""

    def __init__(self, session, lease_id):
        self.session = session
        self.lease_id = lease_id
        self._pending = []  # (order, seconds) at which each request was sent
        self._stream = None

    def renew(self):
        session, simulator = self.session, self.session.simulator
        if self._stream is None:
            self._stream = session.clients.servers.stream(session.member, KEEP_ALIVE, self)
            if self._stream is None:
                session.switch_member()
                return
        self._pending.append((simulator.next_order(), simulator.now))
        self._stream.send_to_server(pb.LeaseKeepAliveRequest(ID=self.lease_id).SerializeToString())

    def on_message(self, data, order):
        simulator, response = self.session.simulator, pb.LeaseKeepAliveResponse.FromString(data)
        assert response.ID == self.lease_id, f"asked for {self.lease_id}, answered {response}"
        sent, sent_s = self._pending.pop(0)
        renewal = Renewal(self.lease_id, response.TTL, sent, simulator.next_order(), sent_s, simulator.now)
        self.session.clients.history.renewals.append(renewal)
        if simulator.is_traced:
            simulator.trace(f"{self.session.name} renews {self.lease_id:x}: {response.TTL}")

    def on_end(self, error):
        self._stream = None
        self._pending.clear()

    def close(self):
        if self._stream is not None:
            self._stream.close()
            self._stream = None
