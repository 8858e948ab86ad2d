"""Simulated announcers. Each one keeps an instance registered over a Readiness.Announce stream to any member."""

from kvstore.catalog import instance
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, KeepAlive, Withdraw

ANNOUNCE = "/kvstore.v1.Readiness/Announce"
GRACE_S = 0.5
RETRY_S = 0.02
"""The pause in seconds before an announcer replaces a stream that has ended."""


class Announcer:
    """Announces one instance, renews it three times per TTL, and reconnects if its stream ends."""

    def __init__(self, schedule, address, lease, ttl_s, record):
        self.address, self.lease, self.ttl_s, self.record = address, lease, ttl_s, record
        self.is_silent = False  # the host is dead or cut off, so nothing that it sends arrives
        self.is_killed = False
        self.is_withdrawing = False
        self._schedule = schedule
        self._simulator = schedule.simulator
        self._stream = None
        self._is_waiting = False

    @property
    def role(self):
        """What an instance must have in common with its replacements, or None if the instance gets no requests."""
        record = self.record
        return (record.service, record.tags, record.routes, record.weight) if record.is_ready else None

    def start(self):
        self.connect()
        self._simulator.schedule(self._simulator.random.uniform(0, self.ttl_s / 3), self._renew)

    def connect(self):
        """Announces the instance on a new stream. The previous stream stays open for another TTL."""
        if self.is_silent or self.is_killed:
            return
        if self._stream is not None:
            self._simulator.schedule(self.ttl_s, self._stream.close)
        schedule, listener = self._schedule, Listener(self)
        running = [member.id for member in schedule.members.values() if member.process is not None]
        member_id = self._simulator.random.choice(running)
        self._stream = listener.stream = schedule.servers.stream(
            member_id, ANNOUNCE, listener, address=self.address
        )
        announcement = Announcement(
            key=self.record.key,
            value=instance.encode(self.record),
            lease_id=self.lease,
            ttl_ms=round(1000 * self.ttl_s),
            grace_ms=round(1000 * GRACE_S),
        )
        self._send(announce=announcement)

    def attempt(self):
        """Announces the instance once, and then falls silent."""
        self.connect()
        self.is_silent = True

    def resume(self, *, reconnects):
        """Ends the silence, on a new stream or on the previous one if that is still open."""
        self.is_silent = False
        if reconnects or self._stream.cancelled:
            self.connect()
        else:
            self._send_next()

    def break_stream(self):
        """Closes the stream without the announcer's knowledge, as a load balancer does with a silent connection."""
        self._stream.close()

    def kill(self):
        self.is_killed = True
        self._stream.close()

    def withdraw(self):
        self.is_withdrawing = True
        self._send_next()

    def on_response(self, stream, response):
        kind = response.kind
        if stream is not self._stream:
            return
        self._is_waiting = False
        if kind == AnnounceResponse.WITHDRAWN:
            self.kill()
        elif self.is_withdrawing:
            self._send_next()
        elif kind == AnnounceResponse.LOST:
            self.connect()
        else:
            self._schedule.restart_lifetime(self.lease)

    def on_end(self, stream):
        self._simulator.schedule(RETRY_S, lambda: self.connect() if stream is self._stream else None)

    def _renew(self):
        self._send_next()
        self._simulator.schedule(self.ttl_s / 3, self._renew)

    def _send_next(self):
        if self._is_waiting or self.is_silent or self._stream.cancelled:
            return
        if self.is_withdrawing:
            self._send(withdraw=Withdraw())
        else:
            self._send(keep_alive=KeepAlive())

    def _send(self, **request):
        self._is_waiting = True
        self._stream.send_to_server(AnnounceRequest(**request).SerializeToString())


class Listener:
    """Passes the events of one stream to its announcer."""

    def __init__(self, announcer):
        self.stream = None
        self._announcer = announcer

    def on_message(self, data, order):
        self._announcer.on_response(self.stream, AnnounceResponse.FromString(data))

    def on_end(self, error):
        self._announcer.on_end(self.stream)
