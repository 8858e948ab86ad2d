"""Moves a cluster between etcd and kvstore while clients use it."""

import contextlib
import threading
import time

from kvstore.client import ClientError, StoreReplaced
from kvstore.client.sync import Client
from tests.support.etcd.snapshots import output_of, restore
from tests.support.servers import SERVERS
from tools.launcher.cluster import Cluster, new_member
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

ETCD = next((server for server in SERVERS if server != "kvstore"), "etcd")


ETCDCTL = (program_path("etcdctl"),)


class CounterLoad:
    """A client workload in which one thread increments a counter and another thread watches the counter."""

    def __init__(self, endpoints, stack, **options):
        self._client = stack.enter_context(Client(endpoints, timeout_s=1.0, **options))
        self._stack = stack.enter_context(contextlib.ExitStack())  # closes the watches
        self._watch = self._stack.enter_context(self._client.watch("counter"))
        self._stop, self.written, self.pause_s = threading.Event(), 0, 0.0
        self.seen = []  # (revision, value)
        for work in (self._count, self._record_events):
            thread = threading.Thread(target=work)
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._stop.set)

    def _count(self):
        last_write_at = time.monotonic()
        while not self._stop.is_set():
            self._count_once()
            now = time.monotonic()
            self.pause_s, last_write_at = max(self.pause_s, now - last_write_at), now
            time.sleep(0.005)

    def _count_once(self):
        next_value, current = str(self.written + 1), str(self.written) if self.written else None
        while not self._stop.is_set():
            with contextlib.suppress(ClientError):
                if not self._client.compare_and_swap("counter", current, next_value):
                    actual = self._client.value("counter")
                    # An earlier attempt may have succeeded without a response.
                    assert actual == next_value.encode(), f"{actual} after {current}"
                self.written += 1
                return

    def _record_events(self):
        while not self._stop.is_set():
            try:
                for event in self._watch.next(0.5).events:
                    self.seen.append((event.kv.mod_revision, int(event.kv.value)))
            except TimeoutError:
                continue
            except StoreReplaced:
                # Returning to etcd changes the cluster ID. Resume as etcd's Go client does, to check the history.
                last_revision, _ = self.seen[-1]
                self._watch = self._stack.enter_context(
                    self._client.watch("counter", start_revision=last_revision + 1)
                )

    def wait_for_writes(self):
        """Waits for several more writes."""
        before = self.written
        wait_for(lambda: self.written > before + 5, "further writes")

    def take_longest_pause(self):
        """Returns the longest time in seconds without a write since the previous call."""
        pause, self.pause_s = self.pause_s, 0.0
        return round(pause, 2)

    def check(self):
        """Asserts that no write was lost or applied twice, and that the watch has received every write."""
        wait_for(
            lambda: self.seen and self.seen[-1][1] >= self.written, "the watch to receive the last write"
        )
        revisions, values = zip(*self.seen, strict=True)
        assert list(revisions) == sorted(set(revisions))
        assert list(values) == list(range(values[0], values[-1] + 1))


def restore_into_etcd(cluster, folder, stack, prepare=lambda member: None):
    """Restores a snapshot of the cluster into new etcd members at other addresses, and returns their Cluster. They run
    until `stack` exits. `prepare` is called for each member before it starts."""
    folder.mkdir()
    snapshot_path, flags = str(folder / "saved.db"), ["--max-txn-ops=10000"]
    output_of(ETCDCTL, f"--endpoints={cluster.running[0].endpoint}", "snapshot", "save", snapshot_path)
    etcd_cluster = Cluster(
        [new_member(member.name, folder, flags, server=ETCD) for member in cluster.members]
    )
    etcd_cluster.bootstrap()
    for member in etcd_cluster.members:
        restore((program_path("etcdutl"),), snapshot_path, member)
        prepare(member)
    for member in etcd_cluster.members:  # start all before waiting, because the leases begin to expire
        stack.callback(member.close)
        member.start()
    etcd_cluster.wait_ready()
    for kvstore, etcd in zip(cluster.members, etcd_cluster.members, strict=True):
        (kvstore.data_dir / "successor").write_text(etcd.flag("listen-client-urls"))
    return etcd_cluster


def cutover_command(cluster, etcd_cluster, folder):
    """Returns the command that makes the kvstore members forward their clients to the etcd members."""
    source, target = (
        ",".join(f"http://{endpoint}" for endpoint in side.endpoints) for side in (cluster, etcd_cluster)
    )
    arguments = [f"--from={source}", f"--endpoints={target}", f"--state={folder}/state.json", "--cutover"]
    return [program_path("kvctl"), "migrate", *arguments]
