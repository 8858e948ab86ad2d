"""Tests a real member against /openapi.json with schemathesis.

Valid and invalid requests are generated from the schemas. The member must respond as described and stay healthy. An
unexpected status 500 is a bug in the server.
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

# These paths are skipped because they are streams, which never end, or would change access or membership.
SKIPPED = (
    *(binding.paths[0] for binding in bindings() if binding.streams),
    *("/v3/auth/enable", "/v3/cluster/member/add", "/v3/cluster/member/remove", "/v3/cluster/member/update"),
    *("/v3/lock/lock", "/v3/election/campaign"),  # these calls can block
)
CHECKS = [
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
]
HYPOTHESIS_SETTINGS = hypothesis.settings(
    max_examples=4,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=list(hypothesis.HealthCheck),
    phases=[hypothesis.Phase.generate],
)


@pytest.mark.deep
def test_openapi_description_matches_the_gateway():
    spec = document()
    spec["paths"] = {path: item for path, item in spec["paths"].items() if path not in SKIPPED}
    schema = schemathesis.openapi.from_dict(spec)
    schema.config.generation.update(modes=list(GenerationMode))
    with running_cluster("kvstore") as cluster:
        url = f"http://{cluster.endpoints[0]}"
        assert json.loads(fetch(f"{url}/openapi.json")[1]) == document()
        status_counts = Counter()
        for result in schema.get_all_operations():
            assert isinstance(result, Ok), result
            check_operation(result.ok(), url, status_counts)
        assert status_counts[200] > 40 and status_counts[400] > 20, status_counts
        # A generated request may have raised any of these alarms.
        assert '"true"' in fetch(f"{url}/health?exclude=NOSPACE&exclude=CORRUPT&exclude=READONLY")[1]


def check_operation(operation, url, status_counts):
    @HYPOTHESIS_SETTINGS
    @hypothesis.given(case=operation.as_strategy())
    def check(case):
        response = case.call(base_url=url, timeout=20)
        status_counts[response.status_code] += 1
        # etcd also returns 500 for errors that have no status code, such as an election without a leader.
        assert response.status_code != 500 or response.json()["code"] == Status.UNKNOWN, response.text
        case.validate_response(response, checks=CHECKS)

    check()
