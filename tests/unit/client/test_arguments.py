"""The client rejects arguments of the wrong type before it sends anything."""

import inspect

import pytest

from kvstore import client as public
from kvstore.client import Client, Compare, Op, errors
from kvstore.client.requests import put_request, range_request


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.put("key", None),
        lambda client: client.put("key", 5),
        lambda client: client.put(None, "value"),
        lambda client: client.get(None),
        lambda client: client.txn([Compare.value("key") == None]),  # noqa: E711
        lambda client: client.txn((), [Op.put("key", None)]),
        lambda client: client.txn([False]),
        lambda client: client.txn((), [client]),
        lambda client: client.compact(None),
        lambda client: client.lease_grant(None),
        lambda client: client.lease_revoke(None),
        lambda client: client.member_add("http://10.0.0.1:2380"),
        lambda client: client.member_update(1, "http://10.0.0.1:2380"),
        lambda client: client.user_change_password("alice", None),
        lambda client: client.role_grant_permission("reader", "READ", None),
        lambda client: client.quota_set(None, keys_max=1),
    ],
)
async def test_a_wrong_type_is_an_error(call):
    async with Client("127.0.0.1:1", wait_for_endpoints=False) as client:
        with pytest.raises(TypeError):
            await call(client)


def test_none_means_the_default_of_an_option():
    assert put_request("key", "value", lease=None) == put_request("key", "value")
    assert range_request("key", revision=None, limit=None) == range_request("key")


def test_a_user_and_a_token_are_mutually_exclusive():
    with pytest.raises(ValueError, match="a user or a token"):
        Client(user="alice", password="secret", token="abc")


def test_every_error_is_exported():
    defined = {
        name
        for name, value in inspect.getmembers(errors, inspect.isclass)
        if issubclass(value, errors.ClientError)
    }
    assert defined <= set(public.__all__)
    assert all(hasattr(public, name) for name in public.__all__)
