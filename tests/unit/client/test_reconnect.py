"""Streams reconnect after an outage, and allow more time for a login after earlier logins have timed out."""

from types import SimpleNamespace

import pytest

from kvstore.client import Client
from kvstore.client.errors import ConnectionLost, InvalidAuthToken, RequestTimeout, Unreachable
from kvstore.client.rpc.reconnect import reconnecting
from kvstore.client.watch import Resumed, end_on_resume
from tests.unit.client.server import answers, serving


class BusyMember:
    """Stands in for a Caller with one endpoint, at which the first four logins time out."""

    settings = SimpleNamespace(dial_timeout_s=2.0)

    def __init__(self, token):
        self.token = token
        self.timeouts_s = []

    def order(self):
        return ["endpoint"]

    async def take(self, waiting):
        return waiting.pop()

    def note(self, endpoint, error):
        pass

    async def connect(self, endpoint, timeout_s):
        if not self.token:
            self._log_in(timeout_s)

    async def renewed(self, endpoint, error, token, timeout_s):
        if isinstance(error, InvalidAuthToken):
            self._log_in(timeout_s)
        return self.token != token

    def _log_in(self, timeout_s):
        self.timeouts_s.append(timeout_s)
        if len(self.timeouts_s) <= 4:
            raise RequestTimeout("the login timed out")
        self.token = "valid"


@pytest.mark.parametrize("token", ["", "expired"])
async def test_login_timeout_grows_until_a_login_succeeds(token):
    caller, restarts = BusyMember(token), [ConnectionLost("the member restarted")]

    async def use(endpoint):
        if caller.token != "valid":
            raise InvalidAuthToken("invalid auth token")
        if restarts:
            caller.token = "expired"
            raise restarts.pop()

    async def pause(failures):
        pass

    await reconnecting(caller, use, pause, is_final=lambda error: False)
    assert caller.timeouts_s == [2.0, 4.0, 8.0, 8.0, 8.0, 2.0]


async def test_watch_fails_fast_only_before_the_first_connection(tmp_path):
    path = str(tmp_path / "socket")
    async with Client(f"unix://{path}", wait_for_endpoints=False) as client:
        with pytest.raises(Unreachable):
            await client.watch("key").created()
        async with serving(answers, path=path):
            await client.caller.reach(5)
            await (watch := client.watch("key")).created()
        for waiting in (watch, client.watch("key")):
            with pytest.raises(TimeoutError):
                await waiting.next(0.1)
        with pytest.raises(Unreachable):
            await client.get("key")
        watch.on_resumed = end_on_resume
        async with serving(answers, path=path):
            with pytest.raises(Resumed):
                await watch.next(10)
