"""The availability table counts every kind of failure, judges each cell, and is published as it was measured."""

import asyncio
import json

import pytest
from aiohttp import web

from tests.system.availability import rows, table
from tests.system.availability.site import Column
from tests.system.availability.visitors import GET_VISITORS, POST_VISITORS, Visitors, proxy_at
from tools.launcher.routing import http_server
from tools.launcher.waiting import until


def result(column=Column.BUILTIN, gets=0, posts=0, has_recovered=True):
    cell = {"requests": 100, "gets": gets, "posts": posts, "has_recovered": has_recovered, "problems": {}}
    return {"cells": {column: cell}}


@pytest.mark.parametrize(
    ("name", "outcome", "is_expected"),
    [
        ("switch", result(), True),
        ("switch", result(posts=1), False),
        ("switch", result(Column.TRAEFIK, gets=9), True),
        ("switch", result() | {"error": "the switch has failed"}, False),
        ("restart-one", result(posts=rows.ROUNDS * POST_VISITORS), True),
        ("restart-one", result(posts=rows.ROUNDS * POST_VISITORS + 1), False),
        ("restart-one", result(gets=1), False),
        ("restart-one", result(has_recovered=False), False),
    ],
)
def test_a_cell_must_stay_within_its_limit(name, outcome, is_expected):
    assert (table.violations(name, outcome) == []) == is_expected


def test_a_known_fault_must_show(monkeypatch):
    monkeypatch.setitem(
        rows.ROWS, "switch", rows.ROWS["switch"]._replace(known_faults={Column.BUILTIN: "why"})
    )
    assert table.violations("switch", result(gets=1)) == []
    assert table.violations("switch", result()) != []


@pytest.mark.parametrize("problem", ["status 502", "wrong page", "ServerDisconnectedError"])
async def test_a_failed_request_is_counted_and_not_repeated(problem):
    received = []

    async def respond(request):
        received.append(request.path)
        await asyncio.sleep(0.01)
        text, headers = f"{request.method} {request.path}", {"X-Instance": "a"}
        # The second request of each visitor fails, on a reused connection.
        if not request.path.endswith("/1"):
            return web.Response(text=text, headers=headers)
        if problem == "ServerDisconnectedError":
            request.transport.close()
        return web.Response(status=502 if problem == "status 502" else 200, text="other", headers=headers)

    async with (
        http_server(respond) as address,
        Visitors(proxy_at(address.split(":")[1])).running() as visitors,
    ):
        await until(lambda: visitors.is_settled(0))
    assert [visit.problem for visit in visitors.visits if visit.problem] == [problem] * (
        GET_VISITORS + POST_VISITORS
    )
    assert len(received) == len(set(received))


def test_the_published_table_is_current_and_as_expected():
    record = json.loads(table.RECORD.read_text())
    assert list(record["rows"]) == list(rows.ROWS), "run `make verify-availability RECORD=1`"
    assert [text for name, row in record["rows"].items() for text in table.violations(name, row)] == []
    assert table.PAGE.read_text() == table.page(record), "run `make docs`"
