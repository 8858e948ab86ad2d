"""Tests how responses are recorded, and that the checkers detect the incorrect ones."""

import pytest

from kvstore.client.errors import OutcomeUnknown
from kvstore.client.rpc.methods import LEASE_GRANT, LEASE_REVOKE, PUT, TXN
from kvstore.guarantees import all_checkers
from kvstore.guarantees.history import KeyValue, Violation
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.guarantees.recordings import (
    A,
    B,
    C,
    creation_events,
    put_at,
    record_calls,
    two_puts,
)


@pytest.mark.parametrize(
    ("response", "log", "expected"),
    [
        (put_at(3), A | B, 2),
        (OutcomeUnknown(), A | B, 1),
        (OutcomeUnknown(), A, 1),
        (put_at(3), A, "real time|lost"),
        (put_at(3), A | B | C, "no request explains revision 4"),
    ],
)
async def test_two_puts_are_checked_against_the_log(response, log, expected):
    """`expected` is the number of checked operations, or a pattern for the violation."""
    history = (await two_puts(response)).history(log)
    if isinstance(expected, int):
        assert all_checkers.check(history)["operations"] == expected
        return
    with pytest.raises(Violation, match=expected):
        all_checkers.check(history)


async def test_in_a_shared_store_other_clients_may_write_in_between():
    recording = await two_puts(put_at(9))
    ours = {5: creation_events(b"a", 5), 9: creation_events(b"b", 9)}
    recording.operations[0].revision = 5
    assert all_checkers.check(recording.history(ours, shared=True))["operations"] == 2
    with pytest.raises(Violation, match="follows"):
        all_checkers.check(recording.history(ours))
    with pytest.raises(Violation, match="lost"):  # The log attributes revision 9 to an unrelated client.
        all_checkers.check((await two_puts(put_at(9))).history({2: creation_events(b"a", 2)}, shared=True))


async def test_a_lease_that_expires_early_is_detected():
    header = pb.ResponseHeader(revision=1)
    log = {2: creation_events(b"a", 2, lease=7), 3: (KeyValue(b"a", b"", 0, 3, 0, 0),)}
    calls = [(LEASE_GRANT, pb.LeaseGrantRequest(TTL=60)), (PUT, pb.PutRequest(key=b"a", value=b"v", lease=7))]
    grant_response = pb.LeaseGrantResponse(header=header, ID=7, TTL=60)
    with pytest.raises(Violation, match="lease early"):
        all_checkers.check((await record_calls(calls, grant_response, put_at(2))).history(log))
    calls.append((LEASE_REVOKE, pb.LeaseRevokeRequest(ID=7)))
    revoke_response = pb.LeaseRevokeResponse(header=pb.ResponseHeader(revision=3))
    history = (await record_calls(calls, grant_response, put_at(2), revoke_response)).history(log)
    assert all_checkers.check(history)["leases"] == 1


DELETE_A = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"a"))


@pytest.mark.parametrize(
    "last", [(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=7)), (TXN, pb.TxnRequest(success=[DELETE_A]))]
)
async def test_a_lease_may_have_expired_before_a_client_revokes_it_or_deletes_its_key(last):
    """The last call gets no response. It was sent after a later revision had been seen, so it cannot have caused the
    deletion."""
    calls = [(LEASE_GRANT, pb.LeaseGrantRequest(TTL=0)), (PUT, pb.PutRequest(key=b"a", value=b"v", lease=7))]
    calls += [(PUT, pb.PutRequest(key=b"b", value=b"v")), last]
    grant_response = pb.LeaseGrantResponse(header=pb.ResponseHeader(revision=1), ID=7)
    recording = await record_calls(calls, grant_response, put_at(2), put_at(4), OutcomeUnknown())
    log = {
        2: creation_events(b"a", 2, lease=7),
        3: (KeyValue(b"a", b"", 0, 3, 0, 0),),
        4: creation_events(b"b", 4),
    }
    assert all_checkers.check(recording.history(log))["leases"] == 1


async def test_a_lease_may_expire_after_an_attempt_to_delete_an_earlier_key_of_that_name():
    """A delayed put with an unknown outcome creates the key again, so the transactions cannot have caused the second
    deletion."""
    compare = pb.Compare(key=b"a", target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=2)
    put = pb.PutRequest(key=b"a", value=b"v", lease=7)
    calls = [(LEASE_GRANT, pb.LeaseGrantRequest(TTL=0)), (PUT, put), (PUT, put)]
    calls += [(TXN, pb.TxnRequest(compare=[compare], success=[DELETE_A]))] * 2
    grant_response = pb.LeaseGrantResponse(header=pb.ResponseHeader(revision=1), ID=7)
    header = pb.ResponseHeader(revision=3)
    delete_response = pb.DeleteRangeResponse(header=header, deleted=1)
    txn_response = pb.TxnResponse(
        header=header, succeeded=True, responses=[pb.ResponseOp(response_delete_range=delete_response)]
    )
    recording = await record_calls(
        calls, grant_response, put_at(2), OutcomeUnknown(), OutcomeUnknown(), txn_response
    )
    tombstones = [(KeyValue(b"a", b"", 0, revision, 0, 0),) for revision in (3, 5)]
    log = {
        2: creation_events(b"a", 2, lease=7),
        3: tombstones[0],
        4: creation_events(b"a", 4, lease=7),
        5: tombstones[1],
    }
    assert all_checkers.check(recording.history(log))["leases"] == 1
