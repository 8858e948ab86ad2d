"""Moves a long-lived stream from member to member. Watches, announcements and hints all use this loop."""

from collections.abc import Awaitable, Callable

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError, RequestTimeout
from kvstore.client.rpc.caller import Caller

CONNECT_TIMEOUT_MIN_S = 2.0
"""The least number of seconds for connecting and logging in. A login can take longer than a short dial timeout."""
LOGIN_TIMEOUT_MAX_S = 8.0
"""The timeout doubles up to this many seconds while logins time out. A member checks one password at a time, so a
client that gives up too early loses its place in that queue."""


async def reconnecting[T](
    caller: Caller,
    use: Callable[[Endpoint], Awaitable[T]],
    pause: Callable[[dict[Endpoint, ClientError]], Awaitable[None]],
    *,
    is_final: Callable[[ClientError], bool],
    has_served: Callable[[], bool] = lambda: False,
) -> T:
    """Connects to one endpoint after another and calls `use`, which opens the stream, until that call returns.

    An error for which `is_final` is true is raised. A rejected token is renewed. When all endpoints have failed, or one
    has returned an error that every member would return, `pause` is called with the errors, and the next round
    begins. `has_served` returns whether the stream that has just failed had worked for some time, in which case the
    endpoints that failed before it are candidates again."""
    timeout_s = first_timeout_s = max(caller.settings.dial_timeout_s, CONNECT_TIMEOUT_MIN_S)
    while True:
        failures: dict[Endpoint, ClientError] = {}
        # A stream can last for months, during which the endpoints and their order change.
        while waiting := [endpoint for endpoint in caller.order() if endpoint not in failures]:
            endpoint, token = await caller.take(waiting), ""
            is_connected = False
            try:
                await caller.connect(endpoint, timeout_s)
                token, is_connected = caller.token, True
                return await use(endpoint)
            except ClientError as error:
                if is_final(error):
                    raise
                caller.note(endpoint, error)
                if is_connected and has_served():
                    failures.clear()
                failures[endpoint] = error
                may_succeed_elsewhere = error.elsewhere
                login_error = None if is_connected else error
                try:
                    may_succeed_elsewhere |= await caller.renewed(endpoint, error, token, timeout_s)
                except ClientError as renewal_error:
                    login_error = renewal_error
                if isinstance(login_error, RequestTimeout):
                    timeout_s = max(first_timeout_s, min(2 * timeout_s, LOGIN_TIMEOUT_MAX_S))
                elif login_error is None:
                    timeout_s = first_timeout_s
                if not may_succeed_elsewhere:
                    break
        await pause(failures)
