"""After taking over an etcd cluster with a generated history, kvstore has the same keys, members, leases and users.

HISTORIES is the number of histories, SEED the first seed, and TEST_SERVERS may be the path of another etcd.
"""

import os
import re

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.histories import PASSWORDS, TRANSIENT, USERS, History, retry_while_unavailable
from tests.support.etcd.snapshots import contents
from tests.support.servers import SERVERS
from tools.launcher.cluster import Cluster
from tools.launcher.waiting import wait_for

ETCD = next((server for server in SERVERS if server.endswith("etcd")), "etcd")
FIRST_SEED = int(os.environ.get("SEED") or 1)
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("HISTORIES") or 3))


def accepts(calls, user, password):
    try:
        calls("Auth/Authenticate", pb.AuthenticateRequest(name=user, password=password))
    except grpc.RpcError as refusal:
        if refusal.code() in TRANSIENT:
            raise
        return False
    return True


def observe(calls, compacted):
    """Returns everything that a client can find out about the cluster."""
    data = contents(calls, compacted)
    member_list = calls("Cluster/MemberList", pb.MemberListRequest(linearizable=True))
    auth = calls("Auth/AuthStatus", pb.AuthStatusRequest())
    return {
        **vars(data),
        "cluster": member_list.header.cluster_id,
        "members": {
            m.ID: (m.name, list(m.peerURLs), list(m.clientURLs), m.isLearner) for m in member_list.members
        },
        "auth": (auth.enabled, auth.authRevision),
        "logins": [
            (user, password) for user in USERS for password in PASSWORDS if accepts(calls, user, password)
        ],
    }


@pytest.mark.deep
@pytest.mark.parametrize("seed", SEEDS)
def test_kvstore_has_the_same_state_as_etcd(seed, tmp_path):
    history = History(seed, tmp_path, ETCD)
    try:
        history.start()
        history.run(history.random.randint(3, 7))
        # With 0 rounds, etcd stops before kvstore starts. With 2, an aborted attempt is retried.
        for _ in range(seed % 3):
            history.follow()
            history.run(history.random.randint(1, 3))
        history.store_log()
        expected = retry_while_unavailable(history.voters[0], lambda calls: observe(calls, history.compacted))
        members = history.take_over()
        for member in members[: len(history.voters)]:
            assert (
                retry_while_unavailable(member, lambda calls: observe(calls, history.compacted)) == expected
            )
        new_revision = retry_while_unavailable(
            members[0], lambda calls: calls.put(b"new", b"in kvstore")
        ).header.revision
        assert new_revision > expected["revision"]
        history.request("Auth/AuthDisable", pb.AuthDisableRequest(), member=members[0])
        for member in members:
            wait_for(member.status, member.log_tail)
        assert len(Cluster(members).hashes()) == 1
        logs = "".join(member.log_path.read_text() for member in members)
        print(seed, history.steps, re.findall("copying etcd's database again.*", logs))  # shown by pytest -s
    except BaseException as problem:
        problem.add_note(f"{' '.join(history.flags)}: {', '.join(history.steps)}")
        raise
    finally:
        history.close()
