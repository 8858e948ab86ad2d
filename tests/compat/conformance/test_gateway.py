"""Sends the same bytes to the JSON gateway and the HTTP endpoints of etcd and kvstore, and compares status and JSON.

Only the fields in MASKED and the cases in DIFFERENT may differ. Responses are compared as parsed values, because field
order and JSON formatting are not part of the API.
"""

import asyncio
import http.client
import json
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import aiohttp
import pytest

from tools.launcher.cluster import running_cluster

MASKED = {"cluster_id", "member_id", "raft_term", "leader", "clientURLs", "peerURLs", "raftIndex", "raftTerm"}
MASKED |= {"raftAppliedIndex", "dbSize", "dbSizeInUse", "details"}


class Response(NamedTuple):
    status: int
    body: Any
    headers: dict[str, str]


@pytest.fixture(scope="module")
def servers():
    """Yields an etcd and a kvstore that all tests of the module share. Both receive the same requests, so their
    contents stay equal. The initial writes give the watch tests a history, whichever tests are selected."""
    with running_cluster("etcd") as reference, running_cluster("kvstore") as ours:
        for _ in range(5):
            call_both((reference, ours), "/v3/kv/put", f'{{"key":"{A}","value":"{B}"}}')
        yield reference, ours


def call(endpoint, path, body="", verb="POST", **headers):
    connection = http.client.HTTPConnection(endpoint, timeout=15)
    try:
        connection.request(verb, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    response_headers = {name.lower(): value for name, value in response.getheaders()}
    is_json = text and response_headers.get("content-type", "").startswith("application/json")
    lines = [json.loads(line) for line in text.splitlines()] if is_json else []
    return Response(
        response.status, lines[0] if len(lines) == 1 else lines if is_json else text, response_headers
    )


def masked(value):
    """Returns a copy of a JSON value in which fields that depend on the server or the time are replaced with "*"."""
    if isinstance(value, list):
        return [masked(item) for item in value]
    if not isinstance(value, dict):
        return value
    masked_fields = MASKED | {"ID"} if "peerURLs" in value else MASKED
    return {
        name: "*" if name in masked_fields else masked(inner)
        for name, inner in value.items()
        if name != "details"
    }


def call_both(servers, path, body="", **options):
    reference, ours = (call(cluster.endpoints[0], path, body, **options) for cluster in servers)
    return reference, ours


A, B, FOO = "YQ==", "Yg==", "Zm9v"  # "a", "b" and "foo" in base64
# These (path, body) pairs cover the accepted request syntax and the available paths. Their order matters, because some
# depend on earlier writes. tests/compat/differential compares the responses to valid requests, also as JSON, and
# tests/unit/http covers malformed requests.
SAME = [
    ("/v3/kv/put", "{}"),
    ("/v3/kv/put", f'{{"key":"{A}","ignoreValue":true,"prevKv":true}}'),
    ("/v3/kv/range", ""),
    ("/v3/kv/range", "null"),
    ("/v3/kv/range", f'{{"key":"{A}","bogus":{{"x":[1]}}}}'),
    ("/v3/kv/range", f'{{"key":"{A}"}} trailing'),
    ("/v3/kv/range", f'{{"key":"{A}","key":"{B}"}}'),
    ("/v3/kv/range", f'{{"KEY":"{A}"}}'),
    ("/v3/kv/range", f'{{"key":"{A}","Serializable":true}}'),
    ("/v3/kv/range", f'{{"key":"{A}","limit":"1","revision":2}}'),
    ("/v3/kv/range", f'{{"key":"{A}","limit":null,"sort_order":"DESCEND","sortTarget":"MOD"}}'),
    ("/v3/kv/range", f'{{"key":"{A}","sort_order":1,"sort_target":4}}'),
    ("/v3/kv/range", f'{{"key":"{A}\\r\\n","limit":" 1"}}'),
    ("/v3/kv/range?key=ignored", f'{{"key":"{A}"}}'),
    ("/v3beta/kv/range", f'{{"key":"{A}"}}'),
    ("/v3/kv/txn", "{}"),
    ("/v3/kv/txn", f'{{"success":[{{"requestRange":{{"key":"{A}"}}}}],"failure":null}}'),
    ("/v3/lease/grant", '{"TTL":60,"ID":7}'),
    ("/v3/kv/lease/leases", ""),
    ("/v3/lease/keepalive", '{"ID":7}'),
    ("/v3/lease/keepalive", '{"ID":"9999"}'),
    ("/v3/lease/keepalive", '{"ID":7}{"ID":8}'),
    ("/v3/lease/keepalive", '{"ID":7}\n{"ID":8}\n'),
    ("/v3/lease/keepalive", ""),
    ("/v3/kv/lease/timetolive", '{"ID":12345}'),
    ("/v3/kv/lease/revoke", '{"ID":7}'),
    ("/v3/cluster/member/list", '{"linearizable":true}'),
    ("/v3/cluster/member/add", "{}"),
    ("/v3/cluster/member/remove", '{"ID":"5"}'),
    ("/v3/maintenance/alarm", "{}"),
    ("/v3/maintenance/defragment", "{}"),
    ("/v3/maintenance/transfer-leadership", '{"targetID":"4"}'),
    ("/v3/election/leader", f'{{"name":"{A}"}}'),
    ("/v3/election/resign", "{}"),
    ("/v3/election/proclaim", "{}"),
    ("/v3/lock/unlock", f'{{"key":"{FOO}"}}'),
    ("/v3/kv/nothing", "{}"),
    ("/v3/", "{}"),
    ("/v3alpha/kv/range", "{}"),
    ("/v3/kv/range/", "{}"),
    ("/nothing", "{}"),
    ("/version", "{}"),
    ("/health", "{}"),
]
# (path, body, etcd 3.5.1's status, kvstore's status, the reason)
DIFFERENT = [
    ("/v3/kv/range", '{"key":"-_-_"}', 400, 200, "URL-safe base64: accepted since etcd 3.6"),
    ("/v3/kv/range", '{"key":"Zm8"}', 400, 200, "base64 without padding: accepted since etcd 3.6"),
    (
        "/v3/kv/range",
        f'{{"key":"{A}","limit":1.0}}',
        400,
        200,
        "integers with a decimal point: accepted since etcd 3.6",
    ),
    (
        "/v3/kv/range",
        f'{{"key":"{A}","sort_order":17}}',
        200,
        400,
        "unknown sort order: rejected since etcd 3.6",
    ),
    (
        "/v3/kv/txn",
        f'{{"compare":[{{"key":"{A}","version":1,"create_revision":4}}]}}',
        *(200, 400),
        "two fields of a oneof: rejected since etcd 3.6",
    ),
    ("/v3/lease/keepalive", '{"ID":"x"}', 500, 400, "invalid JSON on a stream is also a client error"),
    ("/v3/watch", "bad", 500, 400, "invalid JSON on a stream is also a client error"),
    ("/v3/maintenance/hashkv", "{}", 404, 200, "the path was wrong until 3.5.10"),
    ("/v3//kv/range", "{}", 301, 404, "paths are exact: nothing is redirected"),
]


@pytest.mark.parametrize(("path", "body"), SAME)
def test_responses_are_equal(servers, path, body):
    reference, ours = call_both(servers, path, body)
    assert (ours.status, masked(ours.body)) == (reference.status, masked(reference.body))
    assert ours.headers.get("content-type") == reference.headers.get("content-type")


@pytest.mark.parametrize(("path", "body", "etcd_status", "our_status", "reason"), DIFFERENT)
def test_known_differences(servers, path, body, etcd_status, our_status, reason):
    reference, ours = call_both(servers, path, body)
    assert (reference.status, ours.status) == (etcd_status, our_status), reason


def test_changes_of_an_unknown_member(servers):
    """Only kvstore is tested, because etcd 3.5.1 sometimes never responds to one of two consecutive changes."""
    endpoint = servers[1].endpoints[0]
    for name, urls in (("update", ',"peerURLs":["http://127.0.0.1:1"]'), ("promote", "")):
        response = call(endpoint, f"/v3/cluster/member/{name}", f'{{"ID":"5"{urls}}}')
        assert (response.status, response.body["message"]) == (404, "etcdserver: member not found")
    (voter,) = call(endpoint, "/v3/cluster/member/list", "{}").body["members"]
    response = call(endpoint, "/v3/cluster/member/promote", f'{{"ID":"{voter["ID"]}"}}')
    assert (response.status, response.body["message"]) == (
        400,
        "etcdserver: can only promote a learner member",
    )


def test_status(servers):
    reference, ours = (response.body for response in call_both(servers, "/v3/maintenance/status", "{}"))
    assert set(reference) <= set(ours) and re.fullmatch(r"3\.\d+\.\d+", ours["version"])
    assert ours["leader"] == ours["header"]["member_id"] and int(ours["raftIndex"]) > 0


HEALTH = ("/health", "/health?serializable=true", "/health?exclude=NOSPACE")


def test_verbs(servers):
    for verb in ("GET", "PUT", "DELETE", "HEAD", "OPTIONS"):
        reference, ours = call_both(servers, "/v3/kv/range", verb=verb)
        assert (ours.status, ours.body) == (reference.status, reference.body), verb
    for path in (*HEALTH, "/v3/nothing", "/nothing", "/"):
        reference, ours = (get(cluster, path) for cluster in servers)
        assert ours == reference, path
    assert call_both(servers, "/version", verb="HEAD")[1].status == 200  # etcd returns 405


def run_on_both(servers, scenario):
    """Calls `scenario` with an HTTP session for each server, and returns the masked results."""

    async def run_on(cluster):
        async with asyncio.timeout(20), aiohttp.ClientSession(f"http://{cluster.endpoints[0]}") as session:
            return masked(await scenario(session))

    return [asyncio.run(run_on(cluster)) for cluster in servers]


@pytest.mark.parametrize(
    ("body", "count"),
    [
        (f'{{"create_request":{{"key":"{A}","range_end":"{A}"}}}}', 1),
        (f'{{"create_request":{{"key":"{A}","start_revision":"1"}}}}', 2),
        (f'{{"create_request":{{"key":"{A}","startRevision":4,"filters":["NODELETE"],"prevKv":true}}}}', 2),
        (
            f'{{"create_request":{{"key":"{A}"}}}}{{"create_request":{{"key":"{B}"}}}}\n{{"progress_request":{{}}}}',
            3,
        ),
        (f'{{"create_request":{{"key":"{A}","watch_id":"5"}}}}{{"cancel_request":{{"watch_id":"5"}}}}', 2),
    ],
)
def test_watches(servers, body, count):
    """The responses arrive in the order that lua-resty-etcd and APISIX rely on: created, events, canceled."""

    async def watch(session):
        async with session.post("/v3/watch", data=body) as response:
            assert response.status == 200
            return [json.loads(await response.content.readline()) for _ in range(count)]

    reference, ours = run_on_both(servers, watch)
    for line in (*reference, *ours):
        # For past events, etcd reports its current revision, and kvstore reports the last event's.
        if "events" in line["result"]:
            del line["result"]["header"]["revision"]
    assert ours == reference


def test_watch_receives_later_events(servers):
    async def watch(session):
        async with session.post("/v3/watch", data=f'{{"create_request":{{"key":"{FOO}"}}}}') as response:
            lines = [json.loads(await response.content.readline())]
            for path, value_field in (
                ("put", f',"value":"{A}"'),
                ("put", f',"value":"{B}"'),
                ("deleterange", ""),
            ):
                await (await session.post(f"/v3/kv/{path}", data=f'{{"key":"{FOO}"{value_field}}}')).read()
                lines.append(json.loads(await response.content.readline()))
            return lines

    reference, ours = run_on_both(servers, watch)
    assert ours == reference


# HTTP endpoints outside the gateway


def get(cluster, path):
    status, body, _ = call(cluster.endpoints[0], path, verb="GET")
    # etcd labels this JSON as plain text
    return status, json.loads(body) if str(body).startswith('{"') else body


def test_version(servers):
    for cluster in servers:
        status, body = get(cluster, "/version")
        assert status == 200
        assert body["etcdserver"].startswith(("3.5.", "3.7.")) and body["etcdcluster"] == "3.5.0"


@pytest.mark.slow
def test_pages_on_the_peer_port(servers):
    """The responses are equal except for IDs, ports and the time."""

    def ask(cluster, path):
        response = call(cluster.members[0].peer_url.removeprefix("http://"), path, verb="GET")
        header = response.headers.get("content-type"), "x-etcd-cluster-id" in response.headers
        return response.status, *header, re.sub(r"\d+", "0", json.dumps(response.body))

    for path in ("/members", "/raft/probing", "/downgrade/enabled", "/leases", "/nothing", "/health"):
        reference, ours = (ask(cluster, path) for cluster in servers)
        assert reference == ours, path
    assert ask(servers[1], "/version")[-1] == re.sub(r"\d+", "0", json.dumps(get(servers[1], "/version")[1]))


@pytest.mark.slow
def test_health_endpoints_without_a_quorum():
    """A member that has lost its quorum is live, but neither ready nor writable. The probes run concurrently, because
    each takes seconds."""
    with running_cluster("kvstore", size=3) as ours, ThreadPoolExecutor() as pool:
        for member in ours.members[1:]:
            member.kill()
        health, ready, write, live = pool.map(get, [ours] * 4, ("/health", "/readyz", "/writez", "/livez"))
        serializable, leader = get(ours, "/health?serializable=true"), get(ours, "/writez/leader")
    assert health[0] == 503 and health[1]["health"] == "false" and health[1]["reason"]
    assert ready[0] == 503 and "[-]linearizable_read failed: etcdserver: " in ready[1]
    assert "[+]serializable_read ok\n" in ready[1]
    assert write[0] == 503 and "[-]quorum failed: " in write[1]
    assert "[+]disk ok\n" in write[1]
    assert live == (200, "ok\n")
    assert serializable[0] == 200  # as in etcd 3.5.3 and later
    assert leader == (503, "[-]leader failed: no leader\n\n")
