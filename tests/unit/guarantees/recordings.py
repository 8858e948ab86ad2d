"""Builds recordings from scripted responses."""

import contextlib
from types import SimpleNamespace

from kvstore.client.errors import OutcomeUnknown
from kvstore.client.rpc.methods import PUT
from kvstore.guarantees.history import KeyValue
from kvstore.guarantees.recording import Recording
from kvstore.pb import etcdserverpb_pb2 as pb


class FakeCaller:
    """Replaces the client's network layer, and returns or raises the given responses in order."""

    def __init__(self, *responses):
        self._responses = list(responses)
        self.read = self.open_stream = None

    async def write(self, method, request):
        response = self._responses.pop(0)
        if isinstance(response, Exception):
            raise response
        return response


def put_at(revision):
    return pb.PutResponse(header=pb.ResponseHeader(revision=revision))


def creation_events(key, revision, lease=0):
    """Returns the events of a revision that creates the key."""
    return (KeyValue(key, b"v", revision, revision, 1, lease),)


async def record_calls(calls, *responses):
    """Makes the (method, request) calls with these responses, and returns the recording."""
    caller = FakeCaller(*responses)
    recording = Recording()
    recording.attach(SimpleNamespace(caller=caller), "c")
    for method, request in calls:
        with contextlib.suppress(OutcomeUnknown):
            await caller.write(method, request)
    return recording


async def two_puts(second):
    """Records puts of the keys a and b. The first succeeds at revision 2, and `second` is the outcome of the other."""
    calls = [(PUT, pb.PutRequest(key=key, value=b"v")) for key in (b"a", b"b")]
    return await record_calls(calls, put_at(2), second)


# Each of these is a log with one revision. Tests combine them with |.
A, B, C = ({revision: creation_events(key, revision)} for revision, key in ((2, b"a"), (3, b"b"), (4, b"c")))
