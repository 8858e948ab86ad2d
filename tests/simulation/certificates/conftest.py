import contextlib

import pytest

from tests.simulation.certificates.world import World


@pytest.fixture
def world(caplog):
    caplog.set_level("ERROR", "kvstore.services.certificates")
    with contextlib.closing(World()) as simulated:
        yield simulated
    # An issuer logs unexpected exceptions, including the failed assertions about the CA's limits.
    assert [record.exc_info or record.message for record in caplog.get_records("call")] == []
