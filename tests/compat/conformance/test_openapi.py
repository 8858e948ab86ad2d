"""The HTTP API as /openapi.json describes it, driven by schemathesis against a real member.

Requests are made up from the schemas, valid and otherwise. Whatever they are, the member answers as described and
stays in service; a status of 500 would be a fault of ours.
"""

import json
from collections import Counter

import hypothesis
import pytest
import schemathesis
from schemathesis import GenerationMode
from schemathesis.core.result import Ok
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from kvstore.member.http.openapi import document
from kvstore.member.http.paths import bindings
from kvstore.rpc import Status
from tests.support.http import fetch
from tools.launcher.cluster import running_cluster

# Streams have no end to wait for; the others would change who may call, or what the cluster is made of.
SKIPPED = (
    *(binding.paths[0] for binding in bindings() if binding.streams),
    *("/v3/auth/enable", "/v3/cluster/member/add", "/v3/cluster/member/remove", "/v3/cluster/member/update"),
    *("/v3/lock/lock", "/v3/election/campaign"),  # which wait for their turn
)
CHECKS = [
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
]
BOUNDED = hypothesis.settings(
    max_examples=4,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=list(hypothesis.HealthCheck),
    phases=[hypothesis.Phase.generate],
)


@pytest.mark.deep
def test_openapi_description_matches_the_gateway():
    described = document()
    described["paths"] = {path: item for path, item in described["paths"].items() if path not in SKIPPED}
    schema = schemathesis.openapi.from_dict(described)
    schema.config.generation.update(modes=list(GenerationMode))
    with running_cluster("kvstore") as cluster:
        url = f"http://{cluster.endpoints[0]}"
        assert json.loads(fetch(f"{url}/openapi.json")[1]) == document()
        seen = Counter()
        for result in schema.get_all_operations():
            assert isinstance(result, Ok), result
            drive(result.ok(), url, seen)
        assert seen[200] > 40 and seen[400] > 20, seen
        assert '"true"' in fetch(f"{url}/health?exclude=NOSPACE&exclude=CORRUPT")[1]


def drive(operation, url, seen):
    @BOUNDED
    @hypothesis.given(case=operation.as_strategy())
    def check(case):
        response = case.call(base_url=url, timeout=20)
        seen[response.status_code] += 1
        # 500 is also etcd's for an error it has no code for, such as an election without a leader
        assert response.status_code != 500 or response.json()["code"] == Status.UNKNOWN, response.text
        case.validate_response(response, checks=CHECKS)

    check()
