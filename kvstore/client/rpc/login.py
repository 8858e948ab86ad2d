"""Obtains and renews a client's authentication token.

The token is fetched for the first RPC, and again whenever a member rejects it: after the token expires, the member
restarts or the password changes. While authentication is disabled, the client sends no real token. Once authentication
is enabled, the next RPC is rejected, which also makes the client fetch a token.
"""

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import AuthNotEnabled, AuthStoreOld, ClientError, InvalidAuthToken, NoUserName
from kvstore.client.rpc._secrets import concealed
lazy from kvstore.client.tls import Tls

Authenticate = Callable[[Endpoint, float], Awaitable[str]]
REFUSALS = (InvalidAuthToken, AuthStoreOld, NoUserName)
"""Errors after which the request had no effect and a new token may help."""


def placeholder_token(tls: Tls | None) -> str:
    """Returns the token that a client with a user sends while authentication is disabled.

    A client with a certificate sends "none". Once authentication is enabled, the member rejects that token and the
    client logs in. Without any token, the member would instead treat the client as the user that the certificate
    names."""
    return "none" if tls is not None and tls.cert_file else ""


class Login:
    """Holds the current token, and fetches a new one when it is rejected."""

    def __init__(self, authenticate: Authenticate, placeholder: str) -> None:
        """`authenticate(endpoint, timeout_s)` returns a new token. `placeholder` is sent as the token while
        authentication is disabled."""
        self._authenticate = authenticate
        self._placeholder = placeholder
        self._has_fetched = False
        self._lock = asyncio.Lock()
        self.token = ""
        """The token to send with each call; "" if none is needed."""

    async def prepare(self, endpoint: Endpoint, timeout_s: float) -> None:
        """Gets a token if there is none yet and the server requires one. Propagates errors from `authenticate`."""
        if not self._has_fetched:
            await self._fetch(endpoint, "", timeout_s)

    async def renew(self, endpoint: Endpoint, error: ClientError, refused: str, timeout_s: float) -> bool:
        """Called after an RPC with the token `refused` has failed. If the token caused the failure, gets a new token
        and returns True. Propagates errors from `authenticate`."""
        if not isinstance(error, REFUSALS):
            return False
        await self._fetch(endpoint, refused, timeout_s)
        return self.token != refused

    async def _fetch(self, endpoint: Endpoint, refused: str, timeout_s: float) -> None:
        """Gets a new token. RPCs that were rejected with the same token share one authentication request."""
        async with self._lock:
            if self._has_fetched and self.token != refused:
                return
            try:
                self.token = concealed(await self._authenticate(endpoint, timeout_s))
            except AuthNotEnabled:
                self.token = self._placeholder
            self._has_fetched = True
