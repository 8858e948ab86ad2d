"""Moves a cluster between etcd and kvstore while clients use it."""

import contextlib
import threading
import time

from kvstore.client import ClientError
from kvstore.client.sync import Client
from tests.support.etcd.snapshots import done, restore
from tests.support.members import SERVERS, Cluster, new_member
from tests.support.programs import program_path
from tests.support.waiting import wait_for

ETCD = next((server for server in SERVERS if server != "kvstore"), "etcd")


ETCDCTL = (program_path("etcdctl"),)


class Load:
    """One program counts, the other watches. pauses_s: the longest time without a write, since the last look."""

    def __init__(self, endpoints, stack, **options):
        self._client = stack.enter_context(Client(endpoints, timeout_s=1.0, **options))
        self._watch = stack.enter_context(self._client.watch("counter"))
        self._stop, self.written, self.pause_s = threading.Event(), 0, 0.0
        self.seen = []  # (revision, value)
        for work in (self._count, self._look):
            thread = threading.Thread(target=work)
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._stop.set)

    def _count(self):
        last = time.monotonic()
        while not self._stop.is_set():
            self._count_once()
            now = time.monotonic()
            self.pause_s, last = max(self.pause_s, now - last), now
            time.sleep(0.005)

    def _count_once(self):
        wanted, current = str(self.written + 1), str(self.written) if self.written else None
        while not self._stop.is_set():
            with contextlib.suppress(ClientError):
                if not self._client.compare_and_swap("counter", current, wanted):
                    found = self._client.value("counter")
                    # It may be from an earlier try, without an answer.
                    assert found == wanted.encode(), f"{found} after {current}"
                self.written += 1
                return

    def _look(self):
        while not self._stop.is_set():
            with contextlib.suppress(TimeoutError):
                for event in self._watch.next(0.5).events:
                    self.seen.append((event.kv.mod_revision, int(event.kv.value)))

    def goes_on(self):
        before = self.written
        wait_for(lambda: self.written > before + 5, "further writes")

    def take_pause(self):
        pause, self.pause_s = self.pause_s, 0.0
        return round(pause, 2)

    def check(self):
        """No write was lost or done twice, and the watch has seen each."""
        wait_for(lambda: self.seen and self.seen[-1][1] >= self.written, "the watch has everything")
        revisions, values = zip(*self.seen, strict=True)
        assert list(revisions) == sorted(set(revisions))
        assert list(values) == list(range(values[0], values[-1] + 1))


def restored(cluster, folder, stack, prepare=lambda member: None):
    """Returns members of etcd at other addresses, from a snapshot. All end with the stack. prepare: called for each."""
    folder.mkdir()
    saved, flags = str(folder / "saved.db"), ["--max-txn-ops=10000"]
    done(ETCDCTL, f"--endpoints={cluster.running[0].endpoint}", "snapshot", "save", saved)
    back = Cluster([new_member(member.name, folder, flags, server=ETCD) for member in cluster.members])
    peers = ",".join(f"{member.name}={member.peer_url}" for member in back.members)
    for member in back.members:
        member.set_flag("initial-cluster", peers)
        restore((program_path("etcdutl"),), saved, member)
        prepare(member)
    for member in back.members:  # together, as leases begin to run out
        stack.callback(member.end)
        member.start()
    back.wait_ready()
    for ours, etcd in zip(cluster.members, back.members, strict=True):
        (ours.data_dir / "successor").write_text(etcd.flag("listen-client-urls"))
    return back


def cutover(cluster, back, folder):
    """The command after which members of kvstore lead their clients to etcd's."""
    source, target = (",".join(f"http://{one}" for one in each.endpoints) for each in (cluster, back))
    words = [f"--from={source}", f"--endpoints={target}", f"--state={folder}/state.json", "--cutover"]
    return [program_path("kvctl"), "migrate", *words]
