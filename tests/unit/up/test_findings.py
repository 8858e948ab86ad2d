"""The checks of clocks, CAs, archive storage and former members."""

import asyncio
import os
import socket
import ssl
from datetime import timedelta
from unittest import mock

import pytest

from kvstore.certs.authority import Authority, new_key
from kvstore.hosts import pem
from kvstore.hosts.probe import Description, clock_problem
from kvstore.member.archive.storage_check import storage_problem
from kvstore.up.agent.findings import ca_problem
from kvstore.up.kinds import identify
from kvstore.up.managed import recovery
from tests.support.fake_s3 import FakeS3, Reject

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "fake", "AWS_SECRET_ACCESS_KEY": "fake"}


@pytest.mark.parametrize(
    ("offsets_s", "expected"),
    [
        ([], ""),
        ([0, 59, -59], ""),
        ([0, 0, -7200], ""),
        ([0, 7200, 7200], "120 min ahead of"),
        ([0, -7200], "120 min behind"),
        ([90], "2 min ahead of"),
    ],
)
def test_a_clock_is_wrong_if_half_of_the_members_disagree(offsets_s, expected):
    members = [
        Description(f"https://m{number}", number, "", 1, each) for number, each in enumerate(offsets_s)
    ]
    # A seed can lead to a member that is already known.
    problem = clock_problem([*members, *members[-1:] * 3])
    assert expected in problem and bool(problem) == bool(expected)


@pytest.mark.parametrize(
    ("left", "managed", "unmanaged"),
    [
        (timedelta(days=31), "", ""),
        (timedelta(days=10), "`kvctl certs rotate-ca`", "`kvctl certs rotate-ca start`"),
        (timedelta(minutes=-1), "`kvctl host recover --new-ca`", "`kvctl certs rotate-ca start`"),
    ],
)
def test_the_advice_for_a_ca_works_in_its_state(tmp_path, left, managed, unmanaged):
    ca = pem.of_certificates(Authority.create(new_key(), left).certificate)
    for name, advice in (("certs/clients/announcer", unmanaged), ("identity/host", managed)):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "ca.crt").write_text(ca)
        if name == "identity/host":
            (tmp_path / "host.json").write_text('{"id": "a"}')
        problem = ca_problem(identify(tmp_path))
        assert advice in problem and bool(problem) == bool(advice)


@mock.patch.dict(os.environ)
def test_the_storage_is_tried_with_a_write_that_leaves_nothing(tmp_path):
    assert storage_problem(f"file://{tmp_path}/new", {}) == "" and not os.listdir(tmp_path / "new")
    (tmp_path / "file").touch()
    assert "Not a directory" in storage_problem(f"file://{tmp_path}/file/archive", {})
    pytest.importorskip("obstore")
    with FakeS3() as server:
        assert storage_problem(server.url, CREDENTIALS) == "" and not server.objects
        for operation, works in (("list", False), ("put", False), ("delete", True)):
            denied = {operation: Reject(403, "AccessDenied")}
            server.fault = lambda request, denied=denied: denied.get(request.operation)
            assert (storage_problem(server.url, CREDENTIALS) == "") == works


async def test_a_member_is_alive_unless_nothing_responds(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "PROBE_S", 1.0)

    async def is_alive(server):
        async with server:
            return await recovery.is_alive(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}")

    authority = Authority.create(new_key(), timedelta(days=1))
    (tmp_path / "pair").write_text(pem.of_certificates(authority.certificate) + pem.of_key(authority.key))
    context = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH, cadata=pem.of_certificates(authority.certificate)
    )
    context.load_cert_chain(tmp_path / "pair")
    context.verify_mode = ssl.CERT_REQUIRED

    def close(_, writer):
        writer.close()

    assert await is_alive(await asyncio.start_server(close, "127.0.0.1", ssl=context)), "it rejects us"
    assert not await is_alive(await asyncio.start_server(close, "127.0.0.1")), "a tunnel to nowhere"
    with socket.create_server(("127.0.0.1", 0)) as paused:
        url = f"https://127.0.0.1:{paused.getsockname()[1]}"
        assert await recovery.is_alive(url)
    assert not await recovery.is_alive(url)
