"""Three simulated members without faults and without clients, for tests that script the events themselves."""

from dataclasses import replace
from random import Random

from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tests.simulation.member.options import Options
from tests.simulation.member.schedule import Schedule
from tests.support.closing import close_later

PUT = "/etcdserverpb.KV/Put"
NO_FAULTS = replace(
    Options.draw(Random(1)),
    members=3,
    delay_s=0.002,
    disk_delay_s=0.001,
    storage_delay_s=0.002,
    loss=0.0,
    duplication=0.0,
    reorder=False,
    trim_commands=5,
    tail_commands=0,
    slice_steps=1_000,
    memtable_records_max=20_000,
    batch_bytes=1 << 20,
)


class ThreeMembers:
    def __init__(self, directory, options=NO_FAULTS):
        self.schedule = Schedule(1, str(directory), options=options)
        self.replies = []
        close_later(self._close)
        for member in self.schedule.members.values():
            member.start()
        self.run(2.0)
        members = list(self.schedule.members.values())
        self.leader = next(each for each in members if each.driver.is_leader)
        self.follower = next(each for each in members if not each.driver.is_leader)

    def _close(self):
        for member in self.schedule.members.values():
            if member.process is not None:
                member.storage.lose_power()

    def run(self, seconds):
        self.schedule.simulator.run_until(self.schedule.simulator.now + seconds)

    def call(self, member, path, request):
        """Sends a unary request. Its reply is appended to `replies` when it arrives."""
        self.schedule.servers.unary(member.id, path, request.SerializeToString(), self.replies.append)

    def put(self, member, key, value):
        self.call(member, PUT, PutRequest(key=key, value=value))

    def write(self, seconds, per_second):
        """Puts a key at the given rate. The members flush promptly, so they trim their logs every few writes."""
        for number in range(int(seconds * per_second)):
            self.put(self.leader, b"k", b"%d" % number)
            for member in self.schedule.members.values():
                if member.process is not None:
                    member.machine.flushes.store_soon()
            self.run(1 / per_second)

    def values_written(self):
        return [kv.value for revision in self.schedule.history.log for kv in revision.events]
