"""kvstore.v1.Changes: filters, pages, and the versions of a key."""

import pytest

from kvstore import errors
from kvstore.errors import status_of
from kvstore.member.api.services import changes
from kvstore.member.api.services.changes import ChangesService
from kvstore.member.commands import COMMAND_SIZE, Kind, authors_command
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.changes_pb2 import (
    ChangesListRequest,
    ChangesListResponse,
    ChangesVersionsRequest,
    ChangesVersionsResponse,
)
from kvstore.pb.internal_pb2 import Authors
from kvstore.shared.author import author
from tests.unit.api.harness import ask

EVERYTHING = {"key": b"\0", "range_end": b"\0"}
ANN, BOB = (author(f"10.0.0.{n}", user, "", "/etcdserverpb.KV/Put") for n, user in enumerate(("ann", "bob")))


@pytest.fixture
def api(api):
    """Revisions 3 to 12 are puts by ann and bob alternately, one second apart."""
    assert api.replica.machine.revision == 2
    for number in range(10):
        put(api, b"k%d" % (number % 3), [ANN, BOB][number % 2], 1_000 * (number + 1))
    return api


def put(api, key, encoded_author, at_ms):
    authors = Authors.FromString(authors_command([encoded_author], at_ms)[COMMAND_SIZE:])
    api.replica.apply((Kind.PUT, pb.PutRequest(key=key, value=b"%d" % at_ms)), (Kind.AUTHORS, authors))


def call(api, name, request):
    rpc = ask(ChangesService(api.context), f"/kvstore.v1.Changes/{name}", request)
    while not rpc.ended:
        _, resume = api.timers.pop(0)
        resume()
    return rpc


def list_changes(api, **fields):
    rpc = call(api, "List", ChangesListRequest(**EVERYTHING, **fields))
    return ChangesListResponse.FromString(rpc.sent[0])


def revisions(response):
    return [change.revision for change in response.changes]


@pytest.mark.parametrize("stored", [False, True])
def test_filters(api, stored):
    if stored:
        api.replica.machine.flush()
    assert revisions(list_changes(api)) == [12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2]
    assert revisions(list_changes(api, user="bob")) == [12, 10, 8, 6, 4]
    assert revisions(list_changes(api, address="10.0.0.0", since_ms=5_000)) == [11, 9, 7]
    assert revisions(list_changes(api, since_ms=3_000, until_ms=4_000, max_revision=-1)) == [6, 5]
    assert revisions(list_changes(api, min_revision=4, max_revision=6)) == [6, 5, 4]
    one_key = call(api, "List", ChangesListRequest(key=b"k1", until_ms=7_000))
    assert revisions(ChangesListResponse.FromString(one_key.sent[0])) == [7, 4]
    assert call(api, "List", ChangesListRequest()).ended == status_of(errors.EmptyKey())
    pages = [list_changes(api, limit=2, user="bob")]
    while pages[-1].next:
        pages.append(list_changes(api, limit=2, user="bob", next=pages[-1].next))
    assert [revisions(page) for page in pages] == [[12, 10], [8, 6], [4]]


def test_long_search_is_split_into_pages(api, monkeypatch):
    """Each page searches a limited part of the log, so that a search for a rare key does not block a member."""
    monkeypatch.setattr(changes, "SEARCHED_PIECES_MAX", 2)
    for number in range(5):
        api.replica.machine.flush()
        put(api, b"other", ANN, 20_000 + number)
    first = list_changes(api, user="bob")
    assert revisions(first) == [] and first.next
    second = list_changes(api, user="bob", next=first.next)
    assert revisions(second) == [] and second.next
    assert revisions(list_changes(api, user="bob", next=second.next)) == [12, 10, 8, 6, 4]


def versions(api, key, **fields):
    rpc = call(api, "Versions", ChangesVersionsRequest(key=key, **fields))
    return ChangesVersionsResponse.FromString(rpc.sent[0])


def test_versions_of_a_key(api):
    api.replica.delete(b"k1")
    api.replica.put(b"k1", b"again")
    response = versions(api, b"k1")
    assert [
        (version.change.revision, version.change.user, version.kv.value) for version in response.versions
    ] == [
        *((14, "", b"again"), (13, "", b"")),
        *((10, "bob", b"8000"), (7, "ann", b"5000"), (4, "bob", b"2000")),
    ]
    assert [version.change.deleted for version in response.versions] == [False, True, False, False, False]
    assert not response.more and not response.compacted
    page = versions(api, b"k1", max_revision=12, limit=1)
    assert ([version.change.revision for version in page.versions], page.more) == ([10], True)
    api.replica.compact(8)
    assert [version.change.revision for version in versions(api, b"k1").versions] == [14, 13, 10, 7]
    assert versions(api, b"k1").compacted
    assert not versions(api, b"never there").versions
