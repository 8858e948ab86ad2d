"""A host looks for its cluster at every member that it has heard of, and an adoption keeps its new endpoints."""

import json
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from unittest import mock

import pytest

from kvstore.hosts.records import MEMBER, RECORDS, Fleet, Host
from kvstore.member.server.startup.repair_host import save_members
from kvstore.member.settings.data_dir import DataDir
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.hosts_pb2 import EnrollResponse
from kvstore.up import layout
from kvstore.up.agent.follower import Follower
from kvstore.up.agent.view import View
from kvstore.up.files import HostFiles
from kvstore.up.managed import enrollment, known_members
from kvstore.up.managed.state import HostState

OWN, OLD = "https://127.0.0.9:2379", "https://127.0.0.1:2379"
STATE = HostState("uid", "own", member={"ETCD_ADVERTISE_CLIENT_URLS": OWN}, member_id=1)


def test_a_member_host_knows_the_members_that_its_endpoints_lack(tmp_path):
    files = HostFiles(tmp_path)
    files.write_endpoints([OWN])
    assert known_members.client_urls(files, STATE) == {OWN}

    # Both files still have the address that this host had before a move.
    hosts = [
        Host("own", role=MEMBER, peer_url="https://127.0.0.1:2380", client_port=2379),
        Host("unstarted", role=MEMBER, peer_url="https://[::1]:2380", client_port=3379),
        Host("plain", address="127.0.0.4"),
    ]
    files.write(
        layout.RECORDS_COPY, json.dumps({RECORDS + host.id: host.encode().decode() for host in hosts})
    )
    (tmp_path / layout.MEMBER_DATA / "member").mkdir(parents=True)
    save_members(
        DataDir(str(tmp_path / layout.MEMBER_DATA), -1).members_file,
        [Member(ID=1, clientURLs=[OLD]), Member(ID=3, clientURLs=["https://127.0.0.3:2379"], isLearner=True)],
    )
    assert known_members.client_urls(files, STATE) == {OWN, "https://[::1]:3379", "https://127.0.0.3:2379"}
    assert known_members.client_urls(files, replace(STATE, member={})) == {OWN}

    (tmp_path / layout.LAST_MEMBERS).write_bytes(b"\xff")
    assert known_members.client_urls(files, STATE) == {OWN, "https://[::1]:3379"}


@pytest.mark.parametrize("moment", ["during the read", "before the write"])
async def test_the_round_of_an_unmanaged_host_does_not_undo_an_adoption(tmp_path, moment):
    files, adoptions = HostFiles(tmp_path), []
    follower, reply = Follower(files, tmp_path), EnrollResponse(host_id="own", endpoints=[OWN])

    def adopt():
        applicant = mock.Mock(address="127.0.0.9")
        adoptions.append(pool.submit(enrollment.install, HostFiles(tmp_path), reply, applicant))

    async def read(*_):
        if moment == "during the read":
            adopt()
            wait(adoptions)
        return View([mock.Mock(is_learner=False, client_urls=[OLD])], Fleet(), OLD)

    def write_endpoints(endpoints):
        if moment == "before the write":
            adopt()
            # An adoption that did not wait for the agent would finish in this time.
            wait(adoptions, timeout=0.3)
        HostFiles.write_endpoints(files, endpoints)

    follower._read, files.write_endpoints = read, write_endpoints
    with ThreadPoolExecutor(1) as pool:
        await follower.follow(None, files.state(), {})
    assert adoptions[0].result().id == "own"
    assert files.endpoints() == [OWN] and OWN in files.read(layout.CONTEXT)
