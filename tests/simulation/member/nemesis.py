"""The nemesis: injects faults into members, disks and the network at random times, until it is stopped."""

from collections import Counter

EIO = 5


class Nemesis:
    def __init__(self, simulator, options, network, members):
        self.counts = Counter[str]()
        self._simulator = simulator
        self._random = simulator.random
        self._options = options
        self._network = network
        self._members = members
        self._is_stopped = False

    def start(self):
        options, self._is_stopped = self._options, False
        faults = [
            (options.crash_rate, self._crash),
            (options.torn_write_rate, self._crash_while_writing),
            (options.blackout_rate, self._crash_all),
            (options.stop_rate, self._stop),
            (options.pause_rate, self._pause),
            (options.cut_rate, self._partition),
            (options.one_way_rate, self._cut_one_way),
            (options.slow_disk_rate, self._slow_down_disk),
            (options.disk_error_rate, self._fail_disk),
            (options.transfer_rate, self._transfer_leadership),
        ]
        for rate, fault in faults:
            if rate:
                self._repeat(rate, fault)

    def stop(self):
        """Stops injecting faults. The caller must heal the faults that are in effect."""
        self._is_stopped = True

    def _repeat(self, rate, fault):
        """Injects the fault `rate` times per second on average, often into a leader."""

        def inject():
            if self._is_stopped:
                return
            members = list(self._members.values())
            leaders = [m for m in members if m.process is not None and m.driver.is_leader]
            if leaders and self._random.random() < 0.4:
                members = leaders
            fault(self._random.choice(members))
            self._repeat(rate, fault)

        self._simulator.schedule(self._random.expovariate(rate), inject)

    def _crash(self, member):
        if member.process is not None:
            self.counts["crashes"] += 1
            member.crash()

    def _crash_all(self, member):
        for each in self._members.values():
            self._crash(each)

    def _crash_while_writing(self, member):
        if member.process is not None:
            self.counts["crashes"] += 1
            member.crash_at_next_write()

    def _stop(self, member):
        if member.process is not None:
            self.counts["stops"] += 1
            member.stop()

    def _pause(self, member):
        if member.process is not None:
            self.counts["pauses"] += 1
            until = self._simulator.now + self._random.uniform(0.01, self._options.pause_s)
            member.process.paused_until = until
            self._simulator.trace(f"n{member.id} is paused until {until:.4f}")

    def _partition(self, member):
        """Cuts a random set of members off from the others. An empty set heals an earlier partition."""
        ids = list(self._members)
        self._random.shuffle(ids)
        side = ids[: self._random.randint(0, len(ids) - 1)]
        self.counts["cuts"] += bool(side)
        self._network.cut = {(a, b) for a in ids for b in ids if (a in side) != (b in side)}
        self._simulator.trace(f"partition: {sorted(side)} cut off" if side else "partition healed")

    def _cut_one_way(self, member):
        """Cuts a link in one direction, or heals it if it was cut."""
        link = (member.id, self._random.choice(list(self._members)))
        if link[0] != link[1]:
            self.counts["cuts"] += 1
            self._network.cut ^= {link}
            state = "cut" if link in self._network.cut else "healed"
            self._simulator.trace(f"n{link[0]} -> n{link[1]} {state}")

    def _slow_down_disk(self, member):
        self.counts["slow_disks"] += 1
        member.slow_disk_until = self._simulator.now + self._random.uniform(0.1, self._options.slow_disk_s)

    def _fail_disk(self, member):
        if member.process is not None:
            self.counts["disk_errors"] += 1
            member.disk.fail_at[member.disk.steps + self._random.randint(1, 4)] = EIO

    def _transfer_leadership(self, member):
        if member.process is not None and member.driver.is_leader:
            self.counts["transfers"] += 1
            member.driver.transfer_leadership(self._random.choice(list(self._members)))
