"""Generates real etcd clusters on which an operator performs random steps, before and during a takeover.

In a takeover, a kvstore member (the successor) follows the files of a running etcd member, and replaces that member
when it stops.

The steps follow from a seed, but their timing does not. No step has to succeed or to take effect exactly once, because
the reference is whatever etcd contains at the end.
"""

import contextlib
from random import Random

import grpc

from kvstore.etcd_db import member_dir
from kvstore.etcd_db.pages import BadDatabase
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from tests.support.successors import CAUGHT_UP, with_server
from tools.launcher.calls import Calls
from tools.launcher.cluster import QUICK_ELECTIONS, new_member
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for

QUOTA_BYTES = 1 << 20  # small enough for one request to exceed it
FLAGS = (
    *QUICK_ELECTIONS,
    "--strict-reconfig-check=false",
    "--bcrypt-cost=4",
    f"--quota-backend-bytes={QUOTA_BYTES}",
)
# Part of the message with which kvstore rejects a takeover because it cannot tell how etcd applied a request.
UNCERTAIN = "so kvstore cannot verify its data"
MEMBERS_MAX = 3
TIMEOUT_S = 30.0
USERS, ROLES, PASSWORDS = ("ann", "bob"), ("readers", "writers"), ("one", "two")
TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Session(Calls):
    """A connection that sends requests as a user, or anonymously if the user cannot log in."""

    def __init__(self, endpoint, user="root", password="root"):
        super().__init__(endpoint)
        self.metadata = ()
        try:
            token = self("Auth/Authenticate", pb.AuthenticateRequest(name=user, password=password)).token
            self.metadata = (("token", token),)
        except grpc.RpcError as error:
            if error.code() in TRANSIENT:
                self.close()
                raise

    def __call__(self, path, request, response=None, timeout_s=10.0):
        return super().__call__(path, request, response, min(timeout_s, 3.0), self.metadata)


def retry_while_unavailable(member, action, *login):
    """Returns action(session), and retries while the member is unavailable. `login` is a user and a password."""
    last_error = []

    def attempt():
        assert member.is_running, f"{member.name} has exited:\n{member.log_tail()}"
        try:
            with contextlib.closing(Session(member.endpoint, *login)) as session:
                return [action(session)]  # in a list, because wait_for() needs a true value
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
            last_error[:] = [error.details()]

    return wait_for(
        attempt, lambda: f"a response from {member.name}: {last_error}\n{member.log_tail()}", TIMEOUT_S
    )[0]


class History:
    """An etcd cluster and the random steps that an operator performs on it. `steps` names the steps so far."""

    def __init__(self, seed, folder, server):
        self.random, self.folder, self.server = Random(seed), folder, server
        self.flags = (*FLAGS, f"--snapshot-count={self.random.choice((5, 20, 100_000))}")
        self.steps, self.created = [], []  # `created` has every etcd member, including removed ones
        self.voters = [self._new_member() for _ in range(self.random.choice((1, 1, 2, 3)))]
        self.learners = []
        self.successors = {}  # maps each etcd member to the kvstore member with the same flags
        self.compacted = 1  # the revision of the latest compaction

    @property
    def members(self):
        return [*self.voters, *self.learners]

    def start(self):
        """Starts the cluster, and creates the root user and some keys."""
        peers = ",".join(f"{member.name}={member.peer_url}" for member in self.voters)
        for member in self.voters:
            member.set_flag("initial-cluster", peers)
            member.start()
        self._wait_ready()
        self.request("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="root"))
        self.request("Auth/RoleAdd", pb.AuthRoleAddRequest(name="root"))
        self.request("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        self.write()

    def close(self):
        for member in (*self.created, *self.successors.values()):
            member.close()

    def run(self, count):
        """Performs random steps, each followed by some writes."""
        steps = (
            *(self.add_member, self.add_member, self.add_learner, self.promote, self.remove_member),
            *(self.replace_member, self.rejected_change, self.rejected_change, self.update_member),
            *(self.defragment, self.compact, self.restart, self.fall_behind),
            *(self.change_users, self.change_users, self.toggle_auth, self.toggle_auth),
            *(self.exceed_permissions, self.exceed_permissions, self.exceed_quota, self.exceed_quota),
        )
        for _ in range(count):
            step = self.random.choice(steps)
            self.steps.append(step.__name__)
            step()
            self.write()

    def request(self, path, request, *login, member=None):
        """Returns the response, or None if etcd rejects the request."""
        try:
            return retry_while_unavailable(
                member or self.voters[0], lambda calls: calls(path, request), *login
            )
        except grpc.RpcError:
            return None

    # Data and users

    def write(self, *, as_root=False):
        random = self.random
        for _ in range(random.randint(2, 8)):
            key, lease = b"k%d" % random.randrange(8), random.randint(1, 3)
            put = pb.PutRequest(key=key, value=random.randbytes(8), lease=random.choice((0, 0, lease)))
            delete = pb.DeleteRangeRequest(key=key, range_end=random.choice((b"", b"k5")))
            txn = pb.TxnRequest(
                compare=[pb.Compare(key=key, target=pb.Compare.VERSION, version=0)],
                success=[pb.RequestOp(request_put=put)],
                failure=[pb.RequestOp(request_delete_range=delete)],
            )
            requests = (
                *[("KV/Put", put)] * 4,
                *(("KV/DeleteRange", delete), ("KV/Txn", txn), ("KV/Txn", txn)),
                *[("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=random.randint(900, 999)))] * 2,
                ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease)),
            )
            login = random.choice(((), (), (random.choice(USERS), random.choice(PASSWORDS))))
            self.request(*random.choice(requests), *(() if as_root else login))

    def exceed_permissions(self):
        """Sends, as a restricted user, two transactions that only some etcd releases deny, and one that all deny."""
        self.request("Auth/UserAdd", pb.AuthUserAddRequest(name="app", password="app"))
        self.request("Auth/RoleAdd", pb.AuthRoleAddRequest(name="app"))
        self.request("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="app", role="app"))
        write_permission = Permission(permType=Permission.WRITE, key=b"app")
        self.request(
            "Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="app", perm=write_permission)
        )
        self.request("Auth/AuthEnable", pb.AuthEnableRequest())
        self.request("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=4, TTL=900))
        self.request("KV/Put", pb.PutRequest(key=b"foreign", lease=4))
        operations = (
            {"request_put": {"key": b"app", "lease": 4}},
            {"request_put": {"key": b"app", "prev_kv": True}},
            _nested({"request_put": {"key": b"k1"}}),
            _nested({"request_delete_range": {"key": b"foreign"}}),
        )
        for operation in (*self.random.sample(operations, 2), {"request_put": {"key": b"k1"}}):
            response = self.request("KV/Txn", pb.TxnRequest(success=[operation]), "app", "app")
        assert response is None, "etcd permitted a write to a foreign key"

    def exceed_quota(self):
        """Raises the NOSPACE alarm with one transaction, sends more writes, and disarms the alarm. During the alarm,
        etcd rejects a plain put, but not a nested one."""
        large = {"request_put": {"key": b"large", "value": bytes(QUOTA_BYTES)}}
        assert self.request("KV/Txn", pb.TxnRequest(success=[large])) is None
        put = {"request_put": {"key": b"k2", "value": b"over the quota"}}
        for operation in self.random.sample((put, _nested(put), {"request_delete_range": {"key": b"k3"}}), 2):
            self.request("KV/Txn", pb.TxnRequest(success=[operation]))
        for alarm in self.request("Maintenance/Alarm", pb.AlarmRequest()).alarms:
            disarm = pb.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)
            self.request("Maintenance/Alarm", disarm)

    def change_users(self):
        random = self.random
        for _ in range(8):
            user, role, password = map(random.choice, (USERS, ROLES, PASSWORDS))
            key = b"k%d" % random.randrange(4)
            permission = Permission(permType=random.randrange(3), key=key, range_end=b"k7")
            grants = (
                ("UserAdd", {"name": user, "password": password}),
                ("RoleAdd", {"name": role}),
                ("UserGrantRole", {"user": user, "role": role}),
                ("RoleGrantPermission", {"name": role, "perm": permission}),
            )
            others = (
                ("UserChangePassword", {"name": user, "password": password}),
                ("UserRevokeRole", {"name": user, "role": role}),
                ("RoleRevokePermission", {"role": role, "key": key, "range_end": b"k7"}),
                ("UserDelete", {"name": user}),
                ("RoleDelete", {"role": role}),
            )
            name, fields = random.choice(grants * 3 + others)
            self.request(f"Auth/{name}", getattr(pb, f"Auth{name}Request")(**fields))

    def toggle_auth(self):
        if self.request("Auth/AuthStatus", pb.AuthStatusRequest()).enabled:
            self.request("Auth/AuthDisable", pb.AuthDisableRequest())
        else:
            self.request("Auth/AuthEnable", pb.AuthEnableRequest())

    # Maintenance

    def compact(self):
        revision = self.request("KV/Range", pb.RangeRequest(key=b"k")).header.revision
        self.compacted = self.random.randint(self.compacted, revision)
        self.request("KV/Compact", pb.CompactionRequest(revision=self.compacted, physical=True))

    def defragment(self):
        for member in self.voters:
            self.request("Maintenance/Defragment", pb.DefragmentRequest(), member=member)

    def restart(self):
        member = self.random.choice(self.members)
        self._stop(member)
        member.start()
        self._wait_ready()

    def fall_behind(self):
        """Stops a member, writes, and restarts the other members, which drops the missed entries from their memory. The
        stopped member may then need a snapshot to catch up.
        """
        if len(self.voters) < 3:
            return self.restart()
        *others, lagging_member = self.voters
        self._stop(lagging_member)
        for _ in range(4):
            self.write()
        for member in others:
            self._stop(member)
        for member in self.voters:
            member.start()
        return self._wait_ready()

    def _stop(self, member):
        """Stops an etcd member, and aborts its takeover if one is in progress. The abort comes either before or after
        kvstore has noticed that etcd stopped."""
        successor, aborts_late, stops_gracefully = (
            self.successors.get(member),
            *(self.random.random() < 0.5 for _ in "12"),
        )
        is_following = successor is not None and successor.is_running
        if is_following and aborts_late and self.voters != [member]:
            self.steps.append("abort while electing")
            count = _count_logged(successor, "took over the data of etcd")
            member.kill()
            wait_for(
                lambda: (
                    _count_logged(successor, "took over the data of etcd") > count or not successor.is_running
                ),
                successor.log_tail,
            )
        if is_following:
            successor.close()
        if member.is_running:
            member.stop() if stops_gracefully and len(self.members) == 1 else member.kill()

    # Membership

    def add_member(self, *, learner=False):
        if len(self.members) >= MEMBERS_MAX:
            return
        if len(self.voters) == 1 and not learner:
            self.promote()  # added as a voter, the second member would wait five seconds for a quorum
            return
        joiner = self._new_member()
        request = pb.MemberAddRequest(peerURLs=[joiner.peer_url], isLearner=learner)
        if self.request("Cluster/MemberAdd", request) is None:
            assert learner  # etcd allows only one learner
            return
        if len(self.voters) > 1:  # the new member may ask any voter for the membership
            wait_for(
                lambda: all(self._id_of(joiner, voter) for voter in self.voters),
                "all voters to know the new member",
            )
        joiner.join(",".join(f"{member.name}={member.peer_url}" for member in (*self.members, joiner)))
        joiner.start()
        (self.learners if learner else self.voters).append(joiner)
        self._wait_ready()

    def add_learner(self):
        self.add_member(learner=True)

    def promote(self):
        if not self.learners:
            self.add_learner()
        for member in self.learners[:1]:
            request = pb.MemberPromoteRequest(ID=self._id_of(member))

            def is_promoted(request=request):
                # A follower of etcd 3.5.1 forwards a promotion without the token, so with authentication the leader
                # rejects it until it times out. The leader may change, so every attempt looks for it again.
                for voter in self.voters:
                    with (
                        contextlib.suppress(grpc.RpcError),
                        contextlib.closing(Session(voter.endpoint)) as calls,
                    ):
                        status = calls("Maintenance/Status", pb.StatusRequest())
                        if status.leader == status.header.member_id:
                            calls("Cluster/MemberPromote", request)
                return not any(listed.isLearner for listed in self._member_list())

            wait_for(is_promoted, "a promotion")
            self.voters.append(self.learners.pop())
            self._wait_ready()

    def remove_member(self):
        candidates = self.members if len(self.voters) > 1 else self.learners
        if not candidates:
            return
        member = self.random.choice(candidates)
        request = pb.MemberRemoveRequest(ID=self._id_of(member))
        (self.voters if member in self.voters else self.learners).remove(member)
        if member in self.successors:
            self.successors[member].close()
        self.request("Cluster/MemberRemove", request)
        assert self._id_of(member) is None
        member.close()
        self._wait_ready()

    def replace_member(self):
        self.remove_member()
        self.add_member()

    def update_member(self):
        """Adds a learner that is never started, changes its peer URL, and removes it, twice. If both rounds fall in the
        same second, the URL yields the same member ID, which etcd rejects because that ID was removed."""
        first, second = (f"http://127.0.0.1:{port}" for port in free_ports(2))
        for _ in range(2):
            if response := self.request(
                "Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=[first], isLearner=True)
            ):
                member_id = response.member.ID
                self.request("Cluster/MemberUpdate", pb.MemberUpdateRequest(ID=member_id, peerURLs=[second]))
                self.request("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=[second]))  # rejected
                self.request("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=member_id))

    def rejected_change(self):
        """Requests changes that etcd commits to its log and then rejects."""
        first, last = self.members[0], self.members[-1]
        changes = [
            ("MemberAdd", pb.MemberAddRequest(peerURLs=[last.peer_url])),
            ("MemberAdd", pb.MemberAddRequest(peerURLs=[first.peer_url], isLearner=True)),
            ("MemberRemove", pb.MemberRemoveRequest(ID=12345)),
            ("MemberUpdate", pb.MemberUpdateRequest(ID=12345, peerURLs=["http://127.0.0.1:1"])),
            ("MemberUpdate", pb.MemberUpdateRequest(ID=self._id_of(first), peerURLs=[last.peer_url])),
        ]
        for name, request in self.random.sample(changes, 3):
            self.request(f"Cluster/{name}", request)

    def _new_member(self):
        self.created.append(
            new_member(f"m{len(self.created) + 1}", self.folder, self.flags, server=self.server)
        )
        return self.created[-1]

    def _member_list(self, via=None):
        return retry_while_unavailable(via or self.voters[0], Calls.members)

    def _id_of(self, member, via=None):
        return next(
            (listed.ID for listed in self._member_list(via) if member.peer_url in listed.peerURLs), None
        )

    def _wait_ready(self):
        """Waits until every member serves requests, and the voters have applied every committed entry."""
        for member in self.members:
            wait_for(lambda member=member: _is_serving(member), member.log_tail, TIMEOUT_S)
        for member in self.voters:
            if self.request("KV/Range", pb.RangeRequest(key=b"k"), member=member) is None:
                # After a snapshot that enables authentication, etcd 3.5.1 accepts no token until it restarts.
                member.kill()
                member.start()
                retry_while_unavailable(member, lambda calls: calls.range(b"k"))

    # The takeover

    def successor(self, member):
        """Returns the kvstore member that takes over from an etcd member."""
        return self.successors.setdefault(member, with_server("kvstore", member))

    def follow(self):
        """Starts kvstore alongside each voter that has none yet, and waits until all have caught up. Saves a new
        snapshot if kvstore asks for one, as an operator would."""
        self.steps.append("follow")
        for _ in range(3):
            caught_up_counts = {}
            for member in self.voters:
                successor = self.successor(member)
                if not successor.is_running:
                    if successor.process is not None and successor.process.returncode > 0:
                        log_tail = successor.log_tail(600)
                        assert "snapshot save" in log_tail or UNCERTAIN in log_tail, successor.log_tail()
                    if not (member.data_dir / "kvstore").exists():
                        (member.data_dir / "snapshot.db").write_bytes(
                            retry_while_unavailable(member, _snapshot)
                        )
                    caught_up_counts[successor] = _count_logged(successor, CAUGHT_UP)
                    successor.start()
            for started, count in caught_up_counts.items():
                wait_for(
                    lambda e=started, c=count: _count_logged(e, CAUGHT_UP) > c or not e.is_running,
                    started.log_tail,
                    TIMEOUT_S,
                )
            if all(started.is_running for started in caught_up_counts):
                return
        raise AssertionError("kvstore does not follow etcd")

    def store_log(self):
        """Waits until every member's database contains the steps so far, and then adds ordinary writes. Without this, a
        takeover would reject a killed etcd whose last requests have an uncertain result (test_verified_takeover.py)."""
        self.request("KV/Put", pb.PutRequest(key=b"stored"))
        index = self.request("Maintenance/Status", pb.StatusRequest()).raftIndex

        def has_stored(member):
            # etcd stores its applied index only along with a change.
            self.request("KV/Put", pb.PutRequest(key=b"stored"))
            with contextlib.suppress(BadDatabase):
                return member_dir.find(str(member.data_dir)).database_position()[0] > index

        for member in self.members:
            wait_for(lambda member=member: has_stored(member), f"{member.name} to store entry {index}")
        self.write(as_root=True)

    def take_over(self):
        """Kills every etcd member, starts the successors that are not running yet, and returns all successors."""
        self.steps.append("take over")
        for member in self.random.sample(self.members, len(self.members)):
            member.kill()
        for member in self.members:
            if not self.successor(member).is_running:
                self.successor(member).start()
        return [self.successor(member) for member in self.members]


def _nested(operation):
    return {"request_txn": {"success": [operation]}}


def _is_serving(member):
    """Returns whether the member serves reads.

    If etcd receives its own publish request inside a snapshot, it waits five seconds before it publishes again. Such a
    member is restarted, because that is faster than waiting.
    """
    assert member.is_running, member.log_tail()
    try:
        member.calls.range(b"k", timeout_s=0.7, serializable=True)
    except grpc.RpcError as error:
        log_since_start = member.log_path.read_text().rpartition("starting an etcd server")[2]
        if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED and "applied snapshot" in log_since_start:
            member.kill()
            member.start()
        return error.code() not in TRANSIENT
    return True


def _count_logged(member, message):
    return member.log_path.read_text().count(message) if member.log_path.exists() else 0


def _snapshot(session):
    save = session.method("unary_stream", "Maintenance/Snapshot")
    return b"".join(part.blob for part in save(pb.SnapshotRequest(), timeout=10, metadata=session.metadata))
