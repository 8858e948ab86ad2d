"""The announcer reads rarely while its connection works, and still notices a lost one immediately."""

from unittest.mock import AsyncMock, Mock

from kvstore.client.errors import Unreachable
from kvstore.services.readiness.docker.store_contact import StoreContact


async def test_a_lost_connection_is_noticed_between_two_reads():
    contact, client = StoreContact(Mock(), needs_all_services=True), AsyncMock()
    assert [await contact._read(client) for _ in range(3)] == [None] * 3
    client.caller.connect.side_effect = error = Unreachable("refused")
    assert await contact._read(client) is error
    assert client.get.await_count == 1
