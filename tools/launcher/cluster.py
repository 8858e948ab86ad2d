"""Runs members of kvstore or etcd, alone or as a cluster. Both servers get the same flags."""

import contextlib
import json
import re
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import grpc

from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.calls import Calls
from tools.launcher.ports import free_ports, port_of
from tools.launcher.process import Process, Program, Programs
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

READY_MESSAGE = "ready to serve client requests"
READY_TIMEOUT_S = 30.0
QUICK_ELECTIONS = ("--heartbeat-interval", "30", "--election-timeout", "300")
BARRIER = pb.DeleteRangeRequest(key=b"/kvstore-test/barrier")
"""Deleting a key that does not exist appends an entry to the Raft log, but changes no data and no revision."""


@dataclass(eq=False)
class Member(Process):
    """A member's process. `endpoint` is its address for clients. The methods that send requests do not support TLS."""

    @cached_property
    def calls(self) -> Calls:
        return Calls(self.endpoint)

    @property
    def program(self) -> tuple[str, ...]:
        """The part of the command before the flags."""
        return tuple(self.command[: self.command.index("--name")])

    @program.setter
    def program(self, program: Sequence[str]) -> None:
        self.command = [*program, *self.command[len(self.program) :]]

    @property
    def is_kvstore(self) -> bool:
        return not self.command[0].endswith("etcd")

    def flag(self, name: str) -> str:
        """Returns the value of one of the flags that member_flags() sets."""
        return self.command[self.command.index(f"--{name}") + 1]

    def set_flag(self, name: str, value: str) -> None:
        position = self.command.index(f"--{name}") + 1
        self.command = [*self.command[:position], value, *self.command[position + 1 :]]

    @property
    def data_dir(self) -> Path:
        return Path(self.flag("data-dir"))

    @property
    def client_url(self) -> str:
        return self.flag("listen-client-urls").partition(",")[0]

    @property
    def peer_url(self) -> str:
        return self.flag("listen-peer-urls")

    @property
    def tls_port(self) -> int:
        """The port that add_tls_port() added."""
        return port_of(self.flag("listen-client-urls"))

    def add_tls_port(self) -> None:
        """Adds a second client port, which uses TLS."""
        urls = f"http://{self.endpoint},https://127.0.0.1:{free_ports(1)[0]}"
        self.set_flag("listen-client-urls", urls)
        self.set_flag("advertise-client-urls", urls)

    def join(self, peers: str, state: str = "existing") -> None:
        """Sets the flags for the first start. `peers` is the output of `member add`, or an --initial-cluster value."""
        printed = re.search(r'ETCD_INITIAL_CLUSTER="([^"]+)"', peers)
        self.set_flag("initial-cluster", printed[1] if printed else peers)
        self.command = [*self.command, "--initial-cluster-state", state]

    def sibling(self, name: str) -> Member:
        """Returns a new member with the same program, flags and hosts, but its own ports and data."""
        client_url, peer_url = (
            f"{url.rpartition(':')[0]}:{port}"
            for url, port in zip((self.client_url, self.peer_url), free_ports(2))
        )
        required = member_flags(
            name, self.data_dir.with_name(name), client_url, peer_url, f"{name}={peer_url}"
        )
        command = [*self.program, *required, *self.command[len(self.program) + len(required) :]]
        return Member(name, client_url.partition("://")[2], command, self.log_path.with_stem(name))

    def close(self) -> None:
        """Kills the member if it is running, and closes the channel of `calls`."""
        super().close()
        if calls := vars(self).pop("calls", None):
            calls.close()

    def status(self) -> Any:
        """Returns the member's StatusResponse, or None if the request fails."""
        with contextlib.suppress(grpc.RpcError):
            return self.calls.status()
        return None

    def is_voter(self) -> bool:
        """Returns whether the member knows a leader and is not a learner."""
        status = self.status()
        return status is not None and bool(status.leader) and not status.isLearner

    def is_ready(self) -> bool:
        """Returns whether the member serves linearizable reads, which requires a leader."""
        assert self.is_running, f"{self.name} has exited:\n{self.log_tail()}"
        try:
            self.calls.range(b"ready", timeout_s=2.0)
        except grpc.RpcError as error:
            return error.code() == grpc.StatusCode.INVALID_ARGUMENT  # authentication is enabled
        return True

    def wait_ready(self) -> None:
        wait_for(self.is_ready, lambda: f"{self.name} to be ready:\n{self.log_tail()}", READY_TIMEOUT_S)

    async def until_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Waits until the member logs that it is ready. This sends no request, so it works with TLS too."""
        await Program(self).wait_line(READY_MESSAGE, timeout_s)

    def serve(self, *flags: str) -> None:
        """Starts the member, and waits until it is ready. `flags` apply to this start only."""
        self.start(*flags)
        self.wait_ready()

    def log_lines(self) -> list[dict[str, Any]]:
        """Returns the JSON log records of all starts."""
        text = self.log_path.read_text() if self.log_path.exists() else ""
        complete_lines = text.split("\n")[:-1]
        return [json.loads(line) for line in complete_lines if line.startswith("{")]

    def has_logged(self, message: str) -> bool:
        return any(line["msg"] == message for line in self.log_lines())


@dataclass
class Cluster:
    """The members of one cluster."""

    members: list[Member]

    @property
    def running(self) -> list[Member]:
        return [member for member in self.members if member.is_running]

    @property
    def endpoints(self) -> list[str]:
        return [member.endpoint for member in self.members]

    @property
    def initial_cluster(self) -> str:
        """The value of --initial-cluster that lists all members."""
        return ",".join(f"{member.name}={member.peer_url}" for member in self.members)

    def bootstrap(self) -> None:
        """Configures the members, which are not started yet, to form a new cluster together."""
        for member in self.members:
            member.set_flag("initial-cluster", self.initial_cluster)

    async def start(self, programs: Programs, timeout_s: float = READY_TIMEOUT_S) -> Cluster:
        """Starts the members as a new cluster that stops with `programs`, and returns it when all are ready."""
        self.bootstrap()
        for member in self.members:
            programs.start_process(member)
        for member in self.members:
            await member.until_ready(timeout_s)
        return self

    def wait_ready(self) -> None:
        for member in self.running:
            member.wait_ready()

    def revive(self) -> None:
        """Resumes or starts every member, and waits until all are ready."""
        for member in self.members:
            member.revive()
        self.wait_ready()

    def leader(self) -> Member:
        """Waits for a leader, and returns it. If two running members claim to lead, the higher term wins."""

        def find() -> Member | None:
            statuses = [(member.status(), member) for member in self.running]
            leaders = {
                status.raftTerm: member
                for status, member in statuses
                if status is not None and status.leader == status.header.member_id
            }
            return leaders[max(leaders)] if leaders else None

        return wait_for(find, "a leader")

    def wait_equal(self) -> None:
        """Waits until every running member has applied every write that any of them has proposed so far.

        Equal indexes alone prove nothing, because a proposal may still be on its way to the leader. So a marker is
        written through each member, where it queues behind the earlier proposals, and then all members must reach the
        last marker. Authentication must be disabled.
        """
        self.wait_ready()
        members = self.running
        marker_index = max(_write_marker(member) for member in members)
        positions: dict[str, tuple[int, int] | None] = {}

        def are_equal() -> bool:
            for member in members:
                status = member.status()
                positions[member.name] = status and (status.raftAppliedIndex, status.header.revision)
            first, *others = positions.values()
            return first is not None and first[0] >= marker_index and all(other == first for other in others)

        wait_for(are_equal, lambda: f"all members at one index of at least {marker_index}: {positions}")

    def hashes(self) -> set[tuple[int, int]]:
        """Returns the members' distinct pairs of hash and compaction revision, after wait_equal().

        The hashes are taken at one revision, because an expiring lease may add another revision at any time.
        """
        self.wait_equal()
        request = pb.HashKVRequest(revision=self.members[0].calls.status().header.revision)
        for member in self.members:
            member.calls.range(b"ready")  # a linearizable read brings the member up to that revision
        responses = [member.calls("Maintenance/HashKV", request) for member in self.members]
        return {(response.hash, response.compact_revision) for response in responses}


def _write_marker(member: Member) -> int:
    """Commits a log entry through a member, and returns an index at or after that entry."""
    index_before = member.calls.status().raftAppliedIndex
    member.calls("KV/DeleteRange", BARRIER)

    def index_after_marker() -> int | None:
        index: int = member.calls.status().raftAppliedIndex
        return index if index > index_before else None

    return wait_for(index_after_marker, f"{member.name} to apply the marker")


def member_flags(
    name: str, data_dir: Path, client_url: str, peer_url: str, initial_cluster: str
) -> list[str]:
    """Returns the flags that kvstore and etcd need for their first start."""
    return [
        *("--name", name, "--data-dir", str(data_dir)),
        *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
        *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
        *("--initial-cluster", initial_cluster),
    ]


def new_member(
    name: str,
    directory: Path,
    flags: Sequence[str] = (),
    *,
    server: str = "kvstore",
    peers: str | None = None,
    scheme: str = "http",
    client_scheme: str = "http",
    host: str = "127.0.0.1",
    peer_host: str = "127.0.0.1",
) -> Member:
    """Returns a member on free ports, which is not started yet.

    Args:
        directory: The parent of the member's data directory and log file.
        server: A name for program_path(), or `module:NAME` for a Python module that behaves like the server.
        peers: The value of --initial-cluster. By default, the member is alone.
        scheme: The scheme of the peer URL.
        client_scheme: The scheme of the client URL.
    """
    port, peer_port = free_ports(2)
    endpoint, peer_url = f"{host}:{port}", f"{scheme}://{peer_host}:{peer_port}"
    is_module = server.startswith("module:")
    program = (sys.executable, "-m", server.removeprefix("module:")) if is_module else (program_path(server),)
    peers = f"{name}={peer_url}" if peers is None else peers
    required = member_flags(name, directory / name, f"{client_scheme}://{endpoint}", peer_url, peers)
    return Member(name, endpoint, [*program, *required, *flags], directory / f"{name}.log")


def new_cluster(directory: Path, size: int = 3, flags: Sequence[str] = (), **options: Any) -> Cluster:
    """Returns a cluster of the members m1, m2 and so on, which are not started yet. `options` go to new_member()."""
    return Cluster([new_member(f"m{number + 1}", directory, flags, **options) for number in range(size)])


@contextlib.contextmanager
def running_cluster(
    server: str = "kvstore",
    *,
    size: int = 1,
    flags: Sequence[str] = (),
    directory: Path | None = None,
    scheme: str = "http",
    prepare: Callable[[Member], object] = lambda member: None,
) -> Iterator[Cluster]:
    """Yields a cluster that is ready, and kills its members afterwards. An exception gets their logs as notes.

    Args:
        directory: Keeps the data and the logs. By default, they are temporary.
        scheme: The scheme of the peer URLs.
        prepare: Is called for each member before it starts, and may change its command or fill its data directory.
    """
    with tempfile.TemporaryDirectory(prefix="kv-test-", ignore_cleanup_errors=True) as temporary:
        cluster = new_cluster(directory or Path(temporary), size, flags, server=server, scheme=scheme)
        try:
            cluster.bootstrap()
            for member in cluster.members:
                prepare(member)
            for member in cluster.members:
                member.start()
            cluster.wait_ready()
            yield cluster
        except BaseException as error:
            for member in cluster.members:
                if member.process is not None and not member.is_running:
                    error.add_note(f"{member.name} has exited with the status {member.wait_exit()}.")
                error.add_note(f"The log of {member.name} ends with:\n{member.log_tail(1000)}")
            raise
        finally:
            for member in cluster.members:
                member.close()
