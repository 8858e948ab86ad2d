"""Interceptors: functions that an application runs around each RPC, for example for metrics and tracing."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field


@dataclass(slots=True)
class OutgoingCall:
    """One RPC to one member, as passed to an interceptor. The interceptor is called when the RPC begins, and returns a
    context manager that is exited when the RPC completes. If the RPC fails, its error is raised through the context
    manager.

        from contextlib import contextmanager

        @contextmanager
        def log_call(call):
            print(call.method, call.endpoint)
            yield

        client = Client("127.0.0.1:2379", interceptors=[log_call])

    A retry on another endpoint counts as a separate RPC. Streams, such as watches and lease renewals, are not passed to
    interceptors.

    - `method` is the gRPC method, such as "/etcdserverpb.KV/Range".
    - `endpoint` is the endpoint as it was given to the client.
    - `metadata` is a dict to which interceptors can add request metadata, such as tracing headers."""

    method: str
    endpoint: str
    metadata: dict[str, str] = field(default_factory=dict, repr=False)  # It may contain a credential.


Interceptor = Callable[[OutgoingCall], AbstractContextManager[object]]
