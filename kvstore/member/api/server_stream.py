"""The base class for streams on which the client sends one request, or several independent requests."""

from google.protobuf.message import Message

from kvstore import errors
from kvstore.errors import status_of
from kvstore.member.api.guard import decoded
from kvstore.rpc import Status, StreamCall


class ServerStream[M: Message]:
    """Decodes requests and closes the stream on errors. Subclasses define `kind` (the request type) and begin()."""

    kind: type[M]

    def __init__(self, call: StreamCall) -> None:
        self._call = call
        self._ended = False

    def begin(self, request: M) -> None:
        """Called with each request. A StoreError that it raises ends the stream."""
        raise NotImplementedError

    def message(self, data: bytes) -> None:
        try:
            self.begin(decoded(self.kind, data))
        except errors.StoreError as error:
            self.refuse(error)

    def refuse(self, problem: errors.StoreError) -> None:
        self.finish(*status_of(problem))

    def finish(self, status: int = Status.OK, text: str = "") -> None:
        if not self._ended:
            self.cancelled()
            self._call.finish(status, text)

    def half_closed(self) -> None:
        """Keeps the stream open, because a client that has finished sending may still be reading responses."""

    def cancelled(self) -> None:
        self._ended = True

    def drained(self) -> None:
        """Called when the client has read all buffered responses. Does nothing unless a subclass overrides it."""
