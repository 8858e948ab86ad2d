"""Members as processes on loopback, of kvstore or of etcd, with the same flags."""

import contextlib
import json
import os
import re
import sys
import tempfile
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from pathlib import Path

import grpc

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.calls import Calls
from tests.support.programs import Process, free_ports, member_flags, port_of, program_path
from tests.support.waiting import wait_for

# The servers that conformance tests run against: all, or some as in TEST_SERVERS=kvstore, as `make test` has it. A path
# is that of another etcd: TEST_SERVERS=/opt/etcd-3.4/etcd.
SERVERS = [name for name in os.environ.get("TEST_SERVERS", "etcd,kvstore").split(",") if name]
MODULES = {"relayed": "tests.compat.conformance.relayed"}  # kvstore with a relay in front of each member
QUICK_ELECTIONS = ("--heartbeat-interval", "30", "--election-timeout", "300")


@dataclass(eq=False)
class Member(Process):
    """endpoint: host and port for clients."""

    ready_limit_s = 30.0

    @cached_property
    def calls(self):
        return Calls(self.endpoint)

    @property
    def program(self):
        return tuple(takewhile(lambda word: not word.startswith("--"), self.command))

    @program.setter
    def program(self, program):
        self.command = [*program, *self.command[len(self.program) :]]

    def flag(self, name):
        """Returns the value of one of the flags that new_member() sets."""
        return self.command[self.command.index(f"--{name}") + 1]

    def set_flag(self, name, value):
        at = self.command.index(f"--{name}") + 1
        self.command = [*self.command[:at], value, *self.command[at + 1 :]]

    @property
    def data_dir(self):
        return Path(self.flag("data-dir"))

    @property
    def peer_url(self):
        return self.flag("listen-peer-urls")

    @property
    def tls_port(self):
        """For clients, after add_tls_port()."""
        return port_of(self.flag("listen-client-urls"))

    def add_tls_port(self):
        """Clients may come with TLS, too, to a port of its own."""
        urls = f"http://{self.endpoint},https://127.0.0.1:{free_ports(1)[0]}"
        self.set_flag("listen-client-urls", urls)
        self.set_flag("advertise-client-urls", urls)

    def join(self, peers, state="existing"):
        """Sets the flags for its first start. peers: what `member add` has printed, or --initial-cluster itself."""
        printed = re.search(r'ETCD_INITIAL_CLUSTER="([^"]+)"', peers)
        self.set_flag("initial-cluster", printed[1] if printed else peers)
        self.command = [*self.command, "--initial-cluster-state", state]

    def end(self):
        """Ends it, whatever was done to it, and closes the connection of its calls."""
        super().end()
        self.calls.close()
        del self.calls

    def status(self):
        """None if it does not answer."""
        with contextlib.suppress(grpc.RpcError):
            return self.calls.status()

    def votes(self):
        status = self.status()
        return status is not None and bool(status.leader) and not status.isLearner

    def serves(self):
        """Whether it answers linearizable reads, so whether its cluster has a leader."""
        assert self.is_running, f"{self.name} has ended:\n{self.log_tail()}"
        try:
            self.calls.range(b"ready", timeout_s=2.0)
        except grpc.RpcError as refusal:
            return refusal.code() == grpc.StatusCode.INVALID_ARGUMENT  # authentication is enabled
        return True

    def wait_ready(self):
        wait_for(self.serves, lambda: f"{self.name} serves:\n{self.log_tail()}", self.ready_limit_s)

    def serve(self, *more):
        """Starts it, and returns when it is ready. more: flags for this time only."""
        self.start(*more)
        self.wait_ready()

    @property
    def is_ours(self):
        return not self.command[0].endswith("etcd")

    def log_lines(self):
        """What it has logged, over all its starts."""
        lines = self.log_path.read_text().splitlines() if self.log_path.exists() else []
        return [json.loads(line) for line in lines if line.startswith("{")]

    def has_logged(self, message):
        return any(line["msg"] == message for line in self.log_lines())


@dataclass
class Cluster:
    members: list[Member]

    @property
    def running(self):
        return [member for member in self.members if member.is_running]

    @property
    def endpoints(self):
        return [member.endpoint for member in self.members]

    def wait_ready(self):
        for member in self.running:
            member.wait_ready()

    def restore(self):
        for member in self.members:
            member.restore()
        self.wait_ready()

    def leader(self):
        """Returns the running member that was elected last."""

        def find():
            known = [(member.status(), member) for member in self.running]
            leaders = [(s.raftTerm, m) for s, m in known if s is not None and s.leader == s.header.member_id]
            return max(leaders, key=lambda each: each[0])[1] if leaders else None

        return wait_for(find, "a leader")

    def wait_equal(self):
        """Returns when all running members have applied as much as the leader."""

        def equal():
            states = [member.status() for member in self.running]
            return None not in states and len({(s.header.revision, s.raftAppliedIndex) for s in states}) == 1

        wait_for(equal, "all members at one index")

    def hashes(self):
        """(hash, compact revision) of the members at the newest revision that all have. At the newest of each they
        may differ for a moment: a put whose client has gone may still be on its way."""
        self.wait_equal()
        revision = min(member.status().header.revision for member in self.members)
        found = [
            member.calls("Maintenance/HashKV", pb.HashKVRequest(revision=revision)) for member in self.members
        ]
        return {(one.hash, one.compact_revision) for one in found}


def new_member(name, folder, flags=(), *, server="kvstore", peers=None, scheme="http"):
    """Returns a member that is not started yet. peers: the value of --initial-cluster, by default the member alone.
    scheme: of the URL for members."""
    port, peer_port = free_ports(2)
    client, peer = f"http://127.0.0.1:{port}", f"{scheme}://127.0.0.1:{peer_port}"
    command = [
        *((sys.executable, "-m", MODULES[server]) if server in MODULES else (program_path(server),)),
        *member_flags(name, folder / name, client, peer, f"{name}={peer}" if peers is None else peers),
        *flags,
    ]
    return Member(name, f"127.0.0.1:{port}", command, folder / f"{name}.log")


@contextlib.contextmanager
def running_cluster(
    server="kvstore", *, size=1, flags=(), directory=None, scheme="http", prepare=lambda member: None
):
    """Starts a cluster, and ends it. directory: where its data stays. prepare: called for each member before it starts;
    may put something into its data directory."""
    with tempfile.TemporaryDirectory(prefix="kv-test-", ignore_cleanup_errors=True) as made:
        folder, numbers = directory or Path(made), range(1, size + 1)
        cluster = Cluster([new_member(f"m{n}", folder, flags, server=server, scheme=scheme) for n in numbers])
        peers = ",".join(f"{member.name}={member.peer_url}" for member in cluster.members)
        try:
            for member in cluster.members:
                member.set_flag("initial-cluster", peers)
                prepare(member)
            for member in cluster.members:
                member.start()
            cluster.wait_ready()
            yield cluster
        except BaseException as problem:
            for member in cluster.members:
                problem.add_note(f"{member.name} said last:\n{member.log_tail(1000)}")
            raise
        finally:
            for member in cluster.members:
                member.end()
