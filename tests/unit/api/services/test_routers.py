"""Tests kvstore.v1.Readiness/Routers, and the reports that proxies send on their Hints streams."""

from kvstore.member.api.services.routers import CUT_OFF_RETRANSMISSIONS, REPORT_BYTES_MAX
from kvstore.pb.readiness_pb2 import DrainReport, HintsRequest, Router, RoutersRequest, RoutersResponse
from tests.support.fakes import FakeCall


def connect(api, prefix, *reports):
    call = FakeCall({})
    stream = api.readiness.hints.open(call)
    for report in (None, *reports):
        stream.message(
            HintsRequest(key=prefix + b"/", range_end=prefix + b"0", report=report).SerializeToString()
        )
    return call, stream


def routers(api):
    call = api.begin({}, "/kvstore.v1.Readiness/Routers", RoutersRequest(key=b"s/one"))
    return list(RoutersResponse.FromString(call.sent[0]).routers)


def test_the_routers_of_a_key_are_listed_with_their_latest_reports(api):
    latest = DrainReport(name="proxy", revision=8, request_counts={"s/one": 2, "s/two": 5})
    call, stream = connect(api, b"s", DrainReport(name="proxy", revision=7), latest)
    connect(api, b"s")
    connect(api, b"t", DrainReport(name="elsewhere"))
    assert routers(api) == [Router(name="proxy", revision=8, request_count=2), Router(name="fake")]
    call.retransmission_count = CUT_OFF_RETRANSMISSIONS
    assert routers(api)[0].is_cut_off
    stream.cancelled()
    assert routers(api) == [Router(name="fake")]


def test_an_oversized_report_is_not_kept_and_confirms_nothing(api):
    counts = {f"s/{number}": 1 for number in range(REPORT_BYTES_MAX)}
    connect(api, b"s", DrainReport(name="proxy", revision=8, request_counts=counts))
    assert routers(api) == [Router(name="proxy", revision=0)]


def test_a_report_does_not_duplicate_or_end_the_hints(api):
    call, _ = connect(api, b"s", DrainReport(revision=1), DrainReport(revision=2))
    api.readiness.hints.refused(b"s/one")
    assert len(call.sent) == 1
