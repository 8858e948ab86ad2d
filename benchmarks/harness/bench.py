"""The environment of every benchmark: a folder, the clusters to compare, and the number of rounds."""

import contextlib
import sys
import tempfile
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.harness.place import Loopback, Machines
from benchmarks.reports.figures import ETCD, KVSTORE
from kvstore.client import Client, ClientError
from kvstore.client.tls import Tls
from tools.launcher.cluster import Cluster, Member
from tools.launcher.process import Programs
from tools.launcher.programs import program_path

RATE_RUN_S = 3
"""The fewest seconds for which a run measures a rate."""


@dataclass
class Bench:
    """The settings of a run, and the clusters of a case.

    Attributes:
        turns: How often each server is measured.
        quick: Whether to use small loads.
        place: Where clusters run, unless a case chooses.
        keys: The largest data set of the case `fairness`.
        rows: A regular expression that selects the rows to measure, in the cases that support it.
        has_machines: Whether hosts can be emulated.
        clusters: Three members of each server, once start() or with_new_clusters() has started them.
    """

    folder: Path
    programs: Programs
    turns: int = 3
    quick: bool = False
    etcd: str = "etcd"
    keys: int = 1_000_000
    rows: str = ""
    place: Loopback | Machines = field(default_factory=Loopback)
    has_machines: bool = False
    scheme: str = "http"
    clusters: dict[str, Cluster] = field(default_factory=dict)
    leaders: dict[str, Member] = field(default_factory=dict)

    def program(self, server):
        return program_path(self.etcd if server == ETCD else server)

    @property
    def kvctl(self):
        """The kvctl of the build that is measured."""
        return str(Path(self.program(KVSTORE)).with_name("kvctl"))

    def say(self, text):
        print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)

    async def start(self, servers=(KVSTORE, ETCD)):
        quota = f"--quota-backend-bytes={8 << 30}"  # large values fill the default quota after five turns
        for server in servers:
            self.clusters[server] = await self.cluster(server, self.programs, flags=[quota])
            self.leaders[server] = await leader_of(self.clusters[server])

    @contextlib.asynccontextmanager
    async def with_new_clusters(self, *, place=None, scheme="http", servers=(KVSTORE, ETCD)):
        """Yields the same environment with new clusters, and stops them afterwards."""
        async with Programs() as programs:
            other = replace(
                self,
                programs=programs,
                place=place or self.place,
                scheme=scheme,
                clusters={},
                leaders={},
            )
            await other.start(servers)
            yield other

    async def cluster(self, server, programs, members=3, flags=()):
        """Starts a separate cluster in its own folder. It stops when `programs` ends."""
        folder = Path(tempfile.mkdtemp(prefix=f"{server}-", dir=self.folder))
        return await self.place.start(self.program(server), folder, programs, members, flags, self.scheme)

    @contextlib.asynccontextmanager
    async def separate_cluster(self, server, members=3, flags=()):
        """Starts a cluster for one measurement, and stops it afterwards."""
        async with Programs() as programs:
            yield await self.cluster(server, programs, members, flags)

    def alternate(self, turns=None, servers=(KVSTORE, ETCD)):
        """Yields the servers in the order of measurement: A B, B A, A B."""
        for turn in range(turns or self.turns):
            yield from servers if turn % 2 == 0 else reversed(servers)

    def is_long_enough(self, elapsed_s):
        """Returns whether a timed run of a rate may end. A shorter run mostly measures the host's noise."""
        return elapsed_s > 0 if self.quick else elapsed_s >= RATE_RUN_S

    def size(self, full, quick):
        """Returns `quick` if the run uses small loads, and otherwise `full`."""
        return quick if self.quick else full


def scheme_of(cluster):
    return cluster.members[0].client_url.partition(":")[0]


def client_of(cluster):
    tls = Tls(insecure_skip_verify=True) if scheme_of(cluster) == "https" else None
    return Client([member.client_url for member in cluster.members], tls=tls)


async def leader_of(cluster):
    """Returns the member that reports itself as leader, or raises LookupError. Unlike Cluster.leader(), this works with
    TLS, and starts no threads of grpcio in the measuring process."""
    async with client_of(cluster) as client:
        for member in cluster.running:
            with contextlib.suppress(ClientError):
                status = await client.status(member.client_url)
                if status.leader == status.member_id:
                    return member
    raise LookupError("no member reports itself as leader")
