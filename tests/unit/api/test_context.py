"""Cached response headers equal protobuf's encoding, and exceptions in deferred work are reported."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import errors
from kvstore.pb.etcdserverpb_pb2 import PutResponse, ResponseHeader
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica

REVISIONS = st.integers(0, 1 << 62) | st.integers(0, 1 << 15)


@pytest.fixture(scope="module")
def serving(tmp_path_factory):
    return ServiceHarness(Replica(tmp_path_factory.mktemp("context")))


@given(asked=st.lists(st.tuples(REVISIONS, st.integers(0, 1 << 40)), min_size=1, max_size=20))
def test_header_equals_protobufs(serving, asked):
    context = serving.context
    for revision, term in asked:
        context.driver.node.term = term
        for variant in (revision, revision + 1, revision ^ 0x80):
            header = ResponseHeader(
                cluster_id=context.cluster_id, member_id=context.member_id, revision=variant, raft_term=term
            )
            assert context.headers.encode(variant) == PutResponse(header=header).SerializeToString()


def test_an_exception_in_deferred_work_is_reported_to_the_caller(serving):
    problems = []
    serving.context.later(0.1, lambda: {}["nobody expects it"], problems.append)
    serving.run()
    assert [type(problem) for problem in problems] == [errors.Internal]
