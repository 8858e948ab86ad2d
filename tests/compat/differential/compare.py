"""Makes the same calls to etcd and to kvstore, and compares the responses.

These fields are not compared:
  cluster_id, member_id, raft_term    they differ between any two clusters
  hashes                              the servers store their data differently
  the remaining TTL of a lease        the servers are asked at different moments; whether the lease exists is compared
  the order of leases in LeaseLeases  etcd sorts them by expiry, which is the same for all
"""

import json
import urllib.error
import urllib.request
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import grpc
import hypothesis
from google.protobuf.json_format import MessageToJson

from kvstore.member.http.paths import bindings
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.compat.differential.strategies import Call, call_sequences
from tools.launcher.calls import Calls
from tools.launcher.cluster import running_cluster

EXAMPLES = 20  # the number of call sequences per seed
SENTINEL = b"the last event of a test"
JSON_PATHS = {binding.method.removeprefix("/etcdserverpb."): binding.paths[0] for binding in bindings()}
NOT_COMPARED = ("cluster_id", "member_id", "raft_term")


class Difference(AssertionError):
    """The two servers returned different responses."""


class Server:
    """A connection to one of the two servers. `tokens` maps each user who has logged in to their token."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint, self.calls = endpoint, Calls(endpoint)
        self.tokens: dict[str, str] = {}

    def ask(self, call: Call) -> tuple[str, Any]:
        """Returns ("OK", response), or the code and the message of an error."""
        token = self.tokens.get(call.user, "")
        if call.user == "?" and self.tokens:  # etcd checks tokens even while authentication is disabled.
            token = "forged.1"
        if call.json and call.path not in ("Auth/Authenticate", "Auth/AuthDisable"):
            return self._ask_gateway(call, token)
        metadata = (("token", token),) if token else ()
        try:
            if call.path == "Lease/LeaseKeepAlive":
                stream = self.calls.stream(call.path, call.request, metadata=metadata)
                response = next(stream.responses)
                stream.close()
            else:
                response = self.calls(call.path, call.request, metadata=metadata)
        except grpc.RpcError as error:
            return error.code().name, error.details()
        if isinstance(call.request, pb.AuthenticateRequest):
            self.tokens[call.request.name], response.token = response.token, ""
        elif isinstance(call.request, pb.AuthDisableRequest):
            self.tokens.clear()
        return "OK", _comparable(response)

    def _ask_gateway(self, call: Call, token: str) -> tuple[str, Any]:
        url = f"http://{self.endpoint}{JSON_PATHS[call.path]}"
        request = urllib.request.Request(url, MessageToJson(call.request).encode())
        if token:
            request.add_header("Authorization", token)
        try:
            with urllib.request.urlopen(request, timeout=10) as reply:
                body = json.load(reply)
        except urllib.error.HTTPError as refusal:
            with refusal:
                return str(refusal.code), json.load(refusal)["message"]
        for name in NOT_COMPARED:
            body.get("header", {}).pop(name, None)
        return "OK", body

    def newest_revision(self) -> int:
        result = self.ask(Call("KV/Range", pb.RangeRequest(key=b"\0", count_only=True), user="root"))
        return int(result[1].header.revision)

    def watch(self, request: pb.WatchCreateRequest) -> list[Any]:
        """Returns the responses and events of a watch, until the watch is canceled or an event with the value SENTINEL
        arrives. The servers may divide the events into responses differently."""
        received: list[Any] = []
        stream = self.calls.stream("Watch/Watch", pb.WatchRequest(create_request=request), timeout_s=10)
        last_header_revision = 0
        try:
            for response in stream.responses:
                if response.created or response.canceled:
                    revision = response.header.revision if response.created else 0
                    reason = (response.canceled, response.compact_revision, response.cancel_reason)
                    received.append((response.watch_id, revision, *reason))
                received += [(event.type, str(event.kv), str(event.prev_kv)) for event in response.events]
                if not response.canceled:
                    assert response.header.revision >= last_header_revision, "the header revision decreased"
                    last_header_revision = response.header.revision
                if response.canceled or any(event.kv.value == SENTINEL for event in response.events):
                    break
        except grpc.RpcError as error:
            received.append((error.code().name, error.details()))
        finally:
            stream.close()
        return received


def _comparable(message: Any) -> Any:
    if "header" in message.DESCRIPTOR.fields_by_name and message.HasField("header"):
        for name in NOT_COMPARED:
            message.header.ClearField(name)
    if isinstance(message, pb.LeaseTimeToLiveResponse):
        message.TTL = min(message.TTL, 1)
    elif isinstance(message, pb.LeaseLeasesResponse):
        message.leases.sort(key=lambda lease: lease.ID)
    elif isinstance(message, pb.StatusResponse):
        message = pb.StatusResponse(header=message.header, errors=message.errors)
    elif isinstance(message, pb.MemberListResponse):
        message.ClearField("members")
    elif isinstance(message, pb.HashKVResponse):
        message.hash = message.hash_revision = 0  # only later etcd releases set hash_revision
    return message


class ServerPair:
    """kvstore and the reference etcd. Both started empty, and have received the same calls."""

    def __init__(self, ours: str, reference: str) -> None:
        self.servers = Server(ours), Server(reference)
        self.calls: Counter[str] = Counter()
        self.codes: Counter[str] = Counter()
        self._compacted: set[int] = set()
        self._threads = ThreadPoolExecutor(2)

    def close(self) -> None:
        self._threads.shutdown()
        for server in self.servers:
            server.calls.close()

    def run(self, calls: Sequence[Call]) -> None:
        """Deletes everything, and then makes the calls. Raises Difference."""
        self.clear()
        for number, call in enumerate(calls):
            self._run_call(call, f"step {number + 1} of {len(calls)}, {call!r}")

    def _run_call(self, call: Call, position: str) -> None:
        if call.revision is not None:
            revision = max(1, self.servers[0].newest_revision() + call.revision)
            while call.path in ("Watch/Watch", "Maintenance/HashKV") and revision in self._compacted:
                # Up to 3.5.15, etcd loses the deletions made at the compaction revision, and cannot hash that revision.
                revision += 1
            call = call.at(revision)
        self.calls[call.path] += 1
        if call.path == "Watch/Watch":
            ours, reference = self._watch(call.request)
        else:
            ours, reference = self.ask_both(call)
            self.codes["OK" if reference[0] == "OK" else " ".join(map(str, reference))] += 1
        if call.path == "KV/Compact" and reference[0] == "OK":
            self._compacted.add(call.request.revision)
        if ours != reference:
            raise Difference(f"{position}\nasked:\n{call.request}\nours: {ours}\netcd: {reference}")

    def ask_both(self, call: Call) -> tuple[Any, Any]:
        ours, reference = self._threads.map(lambda server: server.ask(call), self.servers)
        return ours, reference

    def _watch(self, request: pb.WatchCreateRequest) -> Iterable[Any]:
        """Returns the events that both servers send, or nothing if the watch would never finish."""
        if len(set(request.filters)) == 2:
            return [], []  # this watch never receives an event
        key = request.key or b"\0"
        if not request.range_end or request.range_end == b"\0" or key < request.range_end:
            if pb.WatchCreateRequest.NOPUT in request.filters:
                return [], []  # the put of the sentinel would be filtered out, and a delete has no value
            if self.ask_both(Call("KV/Put", pb.PutRequest(key=key, value=SENTINEL)))[0][0] != "OK":
                return [], []  # an alarm is raised: nothing can be written
        return self._threads.map(lambda server: server.watch(request), self.servers)

    def clear(self, *, equalize: bool = False) -> None:
        """Removes all alarms, users, roles, leases and keys from both servers, and compacts them.

        Raises Difference if their revisions differ. With `equalize`, writes to the servers until the revisions are
        equal instead. That is needed if only one server may have executed the last call.
        """
        for server in self.servers:
            server.tokens.clear()
            login = Call("Auth/Authenticate", pb.AuthenticateRequest(name="root", password="p"))
            if server.ask(login)[0] == "OK":
                server.ask(Call("Auth/AuthDisable", pb.AuthDisableRequest(), user="root"))
            request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.CORRUPT, memberID=7)
            server.ask(Call("Maintenance/Alarm", request))
            for name in server.ask(Call("Auth/UserList", pb.AuthUserListRequest()))[1].users:
                server.ask(Call("Auth/UserDelete", pb.AuthUserDeleteRequest(name=name)))
            for name in server.ask(Call("Auth/RoleList", pb.AuthRoleListRequest()))[1].roles:
                server.ask(Call("Auth/RoleDelete", pb.AuthRoleDeleteRequest(role=name)))
            for lease in server.ask(Call("Lease/LeaseLeases", pb.LeaseLeasesRequest()))[1].leases:
                server.ask(Call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease.ID)))
            server.ask(Call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")))
        ours, reference = (server.newest_revision() for server in self.servers)
        if ours != reference and equalize:
            for server, lag in zip(self.servers, (reference - ours, ours - reference), strict=True):
                # Each server gets at least one put, so that the next deletion creates a revision on both.
                for _ in range(max(lag, 0) + 1):
                    server.ask(Call("KV/Put", pb.PutRequest(key=b"k")))
            return self.clear()
        if ours != reference:
            raise Difference(f"between two tests: revision {ours} in kvstore, {reference} in etcd")
        self.ask_both(Call("KV/Compact", pb.CompactionRequest(revision=ours)))
        self._compacted.add(ours)


@contextmanager
def running_servers() -> Iterator[ServerPair]:
    flags = ("--bcrypt-cost", "4")
    with (
        running_cluster(flags=flags) as ours,
        running_cluster("etcd", flags=flags) as reference,
        closing(ServerPair(ours.endpoints[0], reference.endpoints[0])) as pair,
    ):
        yield pair


def find_difference(pair: ServerPair, seed: int) -> str:
    """Runs generated sequences of calls. Returns a description of the shortest sequence whose responses differ, or an
    empty string.
    """

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=EXAMPLES,
        database=None,
        deadline=None,
        print_blob=False,
        suppress_health_check=list(hypothesis.HealthCheck),
        phases=[hypothesis.Phase.generate, hypothesis.Phase.shrink],
        report_multiple_bugs=False,
    )
    @hypothesis.given(call_sequences)
    def responses_are_equal(calls: list[Call]) -> None:
        pair.run(calls)

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", hypothesis.errors.HypothesisWarning)  # it warns about a long repr
            responses_are_equal()
    except Difference as difference:
        return "\n".join([str(difference), *getattr(difference, "__notes__", ())])
    return ""
