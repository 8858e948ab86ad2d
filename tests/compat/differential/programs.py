"""Runs etcdctl and kvctl with the same command line, each on a server of its own, and compares what they print.

What differs by nature is named alike first: the IDs of cluster and member, terms, endpoints and durations.
"""

import re
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.compat.differential.command_lines import CommandLine, generate
from tests.compat.differential.compare import Server, ServerPair
from tests.compat.differential.strategies import SETUP, Call
from tests.support.programs import run_kvctl
from tools.launcher.programs import clean_environment, program_path

LEASES = [Call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=number, TTL=600)) for number in (0x7B, 0x2EE6)]
CONTENT = [
    *LEASES,
    Call("KV/Put", pb.PutRequest(key=b"a", value=b"1")),
    Call("KV/Put", pb.PutRequest(key=b"b", value=b"x\ty")),
    Call("KV/Put", pb.PutRequest(key=b"ba", value=b"\xff<&>", lease=0x7B)),
    Call("KV/Put", pb.PutRequest(key=b"a", value=b"2")),
]
LENGTH = 15  # commands from one content on
VARYING = (
    (rb"\b\d+(\.\d+)?(ms|\xc2\xb5s)", b"TOOK"),
    (rb"remaining\(\d+s\)", b"remaining"),
    (rb'("ttl":|"TTL" : |"TTL":)\d+', rb"\1 TTL"),
    (rb"(?<=\|) +| +(?=\|)|(?<=\+)-+(?=\+)", b""),  # as wide as what is in the table
    (rb"(?i)(authRevision\W+)\d+", rb"\1REVISION"),
    (rb"\b(?!0{8})([0-9a-f]{16}|\d{16,})\b", b"ID"),  # of a new lease
)


@dataclass(frozen=True)
class Shown:
    stdout: bytes
    status: int
    stderr: bytes = b""


@dataclass(frozen=True)
class Side:
    """A server, as the programs name it."""

    endpoint: str
    names: Sequence[tuple[bytes, bytes]]
    ids: bytes  # as they begin a header in protobuf

    def alike(self, text: bytes) -> bytes:
        text = re.sub(b"(?s)(\n.)?" + re.escape(self.ids), b"IDS", text)  # with the length of their message
        for own, common in (*self.names, *VARYING):
            text = re.sub(own, common, text)
        return text


def side(server: Server) -> Side:
    """Learns the IDs of a server."""
    (member,) = server.calls("Cluster/MemberList", pb.MemberListRequest()).members
    header = server.calls.range(b"a").header
    names = [
        (str(header.cluster_id).encode(), b"CLUSTER"),
        (str(header.member_id).encode(), b"MEMBER"),
        (f"{header.member_id:x}".encode(), b"MEMBER_HEX"),
        (re.escape(server.endpoint.encode()), b"ENDPOINT"),
        (re.escape(member.peerURLs[0].encode()), b"PEER"),
    ]
    ids = pb.ResponseHeader(cluster_id=header.cluster_id, member_id=header.member_id)
    return Side(server.endpoint, names, ids.SerializeToString())


def run_etcdctl(
    side: Side,
    words: Sequence[str],
    stdin: bytes = b"",
    variables: Mapping[str, str] | None = None,
    program: str = "",
) -> Shown:
    """program: that of another release."""
    command = [program or program_path("etcdctl"), "--endpoints", side.endpoint, *words]
    environment = {**clean_environment(), "ETCDCTL_API": "3", **(variables or {})}
    done = subprocess.run(command, input=stdin, capture_output=True, env=environment, timeout=20)
    return Shown(side.alike(done.stdout), done.returncode, side.alike(done.stderr))


def run_ours(
    side: Side, words: Sequence[str], stdin: bytes = b"", variables: Mapping[str, str] | None = None
) -> Shown:
    status, out, err = run_kvctl(["--endpoints", side.endpoint, *words], stdin, variables)
    return Shown(side.alike(out), status, side.alike(err))


# Where they differ on purpose, or their servers do: the reason, and how it shows in both exit statuses, the command,
# what kvctl says on stderr, and what etcdctl prints.
DIFFERENT = {
    "a wrong flag: etcdctl prints its help on stdout": r"\A1 1 (?s:.)*^NAME:",
    "a format that a command does not have is refused before anything is done": "not supported as output format",
    "a variable that cannot be read is refused; etcdctl goes on without it": "Error: ETCDCTL_",
    "an argument too many is refused, which etcdctl leaves aside": "too many arguments|unexpected endkey",
    "--count-only and --print-value-only in a wrong format are refused at once": "-only is only for",
    "of two mistakes, a wrong argument is told before a wrong format or password": r"\A([24] 128|128 4) ",
    "a comparison needs no spaces": r'malformed comparison: c\("a"\)="0"',
    "etcdctl has no protobuf for some answers": "marshal unsupported for type",
    "etcdctl panics": r"goroutine 1 \[running\]",
    "etcdctl prints the first half of an answer, and then fails": "^User: .*(?s:.)*role name not found",
    "etcdctl does not time a health check that cannot log in": '(?i:"took")( : $|:"")(?s:.)*authentication failed',
    "etcd 3.5.1 lets everybody do more": r"\A0 [12] (lease (list|keep-alive)|compaction)(?s:.)*permission denied",
    "etcd 3.5.1 tells only root whether authentication is on": r"\A1 0 auth status(?s:.)*permission denied",
    "what only etcdctl carried out counts in its server's auth revision": r"\A0 0 auth status(?s:.)*IDS",
}


class Programs:
    """Both programs, each with its server."""

    def __init__(self, pair: ServerPair) -> None:
        self._pair = pair
        self._ours, self._reference = map(side, pair.servers)
        self.ran: Counter[str] = Counter()

    def find_difference(self, seed: int) -> str:
        """Runs generated command lines on equal content. Returns a description of the first that differs, or "". Ends
        after one that only one of them may have carried out."""
        random = Random(seed)
        users = random.random() < 0.25
        self._pair.clear(level=True)
        for call in (*CONTENT, *(SETUP if users else ())):
            self._pair.ask_both(call)
        newest = self._pair.servers[0].newest_revision()
        for number in range(LENGTH):
            line = generate(random, newest, users=users, first=not number)
            theirs, ours = self._run(line)
            self.ran[line.words[0]] += 1
            same = (theirs.stdout, theirs.status) == (ours.stdout, ours.status)
            if not (same and (ours.stderr or not ours.status)):
                said = b"\n".join((ours.stderr, theirs.stdout, theirs.stderr)).decode(errors="replace")
                said = f"{theirs.status} {ours.status} {' '.join(line.words)}\n{said}"
                if not re.search("|".join(DIFFERENT.values()), said, re.MULTILINE):
                    return f"seed {seed}, command {number + 1}: {line}\n  etcdctl {theirs}\n  kvctl   {ours}"
            only_one = not same and 0 in (theirs.status, ours.status)
            # After lock, etcdctl leaves its lease.
            if only_one or line.words[0] == "lock" or b"not supported as output" in theirs.stderr:
                return ""
        return ""

    def _run(self, line: CommandLine) -> tuple[Shown, Shown]:
        given = line.words, line.stdin.encode(), line.variables
        # Sizes and addresses are those of one server.
        same = line.words[0] in ("defrag", "endpoint", "member")
        theirs = run_etcdctl(self._reference, *given)
        return theirs, run_ours(self._reference if same else self._ours, *given)
