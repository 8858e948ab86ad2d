"""The member's reports about routes: what they reveal, and which queries they reject."""

import json
from base64 import b64encode

import pytest

from kvstore.catalog.access import Access
from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import claim_key, parse_route
from kvstore.member.console import route_report
from kvstore.pb.mvccpb_pb2 import KeyValue
from tests.integration.console.steps import announce, enable_auth
from tests.support.http import fetch

pytestmark = pytest.mark.slow


def claims_under(prefix):
    start, end = prefix.encode(), prefix[:-1].encode() + b"0"
    return [{"key": b64encode(start).decode(), "range_end": b64encode(end).decode()}]


ALL_CLAIMS = claims_under("/kvstore/routes/")


def post(member, path, body, **headers):
    status, text = fetch(f"http://{member.endpoint}{path}", json.dumps(body).encode(), **headers)
    return status, json.loads(text)


def test_a_report_needs_the_permission_to_read_its_keys(member):
    announce(member, "hidden", "10.0.0.1:1", routes=("shop.example",))
    announce(member, "web", "10.0.0.1:2", routes=("shop.example",), access=Access(allow=("10.9.0.0/16",)))
    enable_auth(member, "read --prefix /kvstore/services/web/", "read --prefix /kvstore/routes/web/")
    token = post(member, "/v3/auth/authenticate", {"name": "ann", "password": "a"})[1]["token"]
    own = {"service": "web", "claims": claims_under("/kvstore/routes/web/")}
    assert post(member, "/console/routes", own)[1]["message"] == "etcdserver: user name is empty"
    for query in (own | {"service": "hidden"}, own | {"claims": ALL_CLAIMS}, {"claims": ALL_CLAIMS}):
        assert post(member, "/console/routes", query, Authorization=token)[0] == 403
    status, report = post(member, "/console/routes", own, Authorization=token)
    assert status == 200 and not report["has_all_claims"]
    assert report["groups"][0]["access"] == "private (address list)"
    assert "hidden" not in str(report) and "10.9" not in str(report)


def test_invalid_queries_are_rejected(member):
    for query in (
        [],
        {},
        {"claims": [{"key": 1}]},
        {"claims": claims_under("/other/")},
        {"claims": ALL_CLAIMS * 5000},
        {"claims": [], "service": "a/b"},
        {"claims": [], "service": 7},
        {"claims": [], "split": {"tag": "v1", "percent": 5}},
        {"claims": [], "service": "web", "split": {"tag": "v1", "percent": 101}},
    ):
        status, reply = post(member, "/console/routes", query)
        assert (status, reply["message"].partition(":")[0]) == (400, "invalid query"), query


def test_a_report_says_how_many_routes_it_omits(monkeypatch):
    monkeypatch.setattr(route_report, "WORK_MAX", 4)
    instances = [Instance("web", name, "10.0.0.1:80") for name in "ab"]
    kvs = [KeyValue(key=instance.key, value=encode(instance)) for instance in instances]
    claims = [KeyValue(key=claim_key("web", parse_route(f"{name}.example"))) for name in "xyz"]
    report = route_report.StoredService("web", kvs, claims, has_all_claims=True).report()
    assert [group["routes"] for group in report["groups"]] == [["x.example", "y.example"]]
    assert report["omitted"] == 1
