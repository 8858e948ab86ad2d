"""The values of the drains that a switch writes, and of the instances that they are bound to, in version 1."""

import pytest

from kvstore.catalog.instance import decode, drain_value, switched_container
from kvstore.services.deployment.observation import Owner, Record, owner_of

KEY, LEASE = b"/kvstore/services/web/h:blue", 7
INSTANCE = (
    b'{"version":1,"service":"web","id":"h:blue","address":"10.0.0.5:80","container_id":"0123456789ab"}'
)
BOUND = b'{"version":1,"since":"1970-01-01T00:00:00.000Z","aliases":["blue"],"switched":"0123456789ab"}'
PLAIN = b'{"version":1,"since":"1970-01-01T00:00:00.000Z"}'


def test_a_drain_names_the_container_of_its_instance():
    assert switched_container(BOUND) == decode(KEY, INSTANCE).container_id == "0123456789ab"
    assert drain_value(0, ["blue"], switched="0123456789ab") == BOUND


@pytest.mark.parametrize(
    ("value", "lease", "owner"),
    [
        (BOUND, 0, Owner.SWITCH),
        (b'{"version":1,"since":"1970-01-01T00:00:00.000Z","switched":""}', 0, Owner.SWITCH),
        (PLAIN, LEASE, Owner.SWITCH),  # from kvctl 0.8.0
        (b'{"version":1,"held_back":true}', 8, Owner.HOLD),
        (PLAIN, 0, Owner.OPERATOR),
        (PLAIN, 8, Owner.OPERATOR),
        (b"[not JSON", 0, Owner.OPERATOR),
    ],
)
def test_owner_of_a_drain(value, lease, owner):
    assert owner_of(value, lease, Record(decode(KEY, INSTANCE), LEASE, 1)) is owner
