"""A fake gRPC call for testing services without a connection."""

from kvstore.shared.author import author
from kvstore.shared.meters import Usages


class FakeCall:
    """Implements UnaryCall and StreamCall of kvstore/rpc.py, and records the service's responses."""

    deadline = None
    congested = False
    retransmission_count = 0
    client = "fake"

    def __init__(self, metadata=None, common_name=""):
        self.metadata = metadata or {}
        self.usage = Usages().of("fake")
        self.common_name = common_name
        self.cancelled = False
        self.buffered_bytes = 0
        self.is_backlogged = False
        self.sent = []
        self.pings = []  # the callbacks that wait for a response
        self.ended = None  # the final status and message

    def author(self, user=""):
        return author("fake", user, self.common_name, "/fake/Call")

    def when_cancelled(self, tell):
        """Does nothing, because a fake call is never cancelled."""

    def keep(self, size):
        """Does nothing, because a fake call has no connection."""

    def ping(self, on_response):
        self.pings.append(on_response)

    def when_room(self, go_on):
        go_on()

    def reply(self, message):
        self.sent.append(message)
        self.finish()

    def reply_in_parts(self, parts):
        self.reply(b"".join(parts))

    def fail(self, status, message):
        self.finish(status, message)

    def send(self, message):
        self.sent.append(message)

    def send_in_parts(self, *messages):
        for parts in messages:
            self.send(b"".join(parts))

    def send_all(self, messages):
        for message in messages:
            self.send(message)

    def finish(self, status=0, message=""):
        assert self.ended is None, "the service ended the call twice"
        self.ended = status, message
