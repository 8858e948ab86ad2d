"""Schedules in which the store is in trouble, while announcers with different TTLs live and keep trying.

Each schedule has several episodes: the network drops all packets of the announcers, or all members run only for a part
of the time. The leader may change during an episode and at its end. One host dies after the last episode.

instance lost    no instance of a living announcer is ever deregistered
dead host kept   the dead host's instances leave after their TTL, once the other hosts have returned
"""

from dataclasses import replace
from functools import partial

from kvstore.catalog.instance import Instance, encode
from kvstore.client.errors import ConnectionLost
from kvstore.guarantees.history import Violation
from kvstore.services.readiness.stream_keeper import renewal_pause_s
from kvstore.services.readiness.stream_machine import StreamMachine
from kvstore.services.retry_backoff import FIRST_PAUSE_S, MAX_PAUSE_S
from tests.simulation.member.holds.announcers import ANNOUNCE, GRACE_S, Listener
from tests.simulation.member.holds.schedule import AHEAD_S, SLACK_S
from tests.simulation.member.schedule import Schedule, run_schedule
from tests.simulation.member.three_members import NO_FAULTS

TTLS_S = (2, 10, 30)
REDIAL_S = 1.5
"""The most seconds between two attempts to connect, which are the pauses of the announcer and of its channel."""
TIMEOUT_S = 5.0
"""The seconds after which an announcer gives up a stream even if no other member responds sooner."""


class Network:
    """Connects the announcers with the members. As TCP does, it delivers what was sent during an outage afterward."""

    def __init__(self, simulator):
        self.is_down, self._simulator, self._pending = False, simulator, {}

    def carry(self, address, deliver):
        if self.is_down or address in self._pending:
            self._pending.setdefault(address, []).append(deliver)
        else:
            deliver()

    def restore(self):
        self.is_down = False
        for address in self._pending:
            self._simulator.schedule(
                self._simulator.random.uniform(0, MAX_PAUSE_S), partial(self._flush, address)
            )

    def _flush(self, address):
        for deliver in self._pending.pop(address, ()):
            deliver()


class TryingAnnouncer:
    """Drives the product's StreamMachine. It gives up a stream whose response is late, and closes it one TTL later."""

    def __init__(self, schedule, address, lease, ttl_s):
        self.lease, self.ttl_s, self.is_dead = lease, ttl_s, False
        self._schedule, self._simulator, self._address = schedule, schedule.simulator, address
        self._carry, self._phase = (
            partial(schedule.clients_network.carry, address),
            self._simulator.random.random(),
        )
        self._machine = StreamMachine(lease, 1000 * ttl_s, round(1000 * GRACE_S), encode, take_over=False)
        self._machine.want(Instance(f"web{lease}", "a", f"{address}:80"))
        self._stream, self._timer_number = None, 0

    def connect(self):
        schedule, random = self._schedule, self._simulator.random
        running = [member.id for member in schedule.members.values() if member.process is not None]
        if schedule.clients_network.is_down or not running:
            return self._set_timer(random.uniform(FIRST_PAUSE_S, REDIAL_S), self.connect)
        listener = Listener(self)
        self._stream = listener.stream = schedule.servers.stream(
            random.choice(running), ANNOUNCE, listener, address=self._address
        )
        self._stream.on_ping = lambda respond: self.is_dead or self._carry(respond)
        self._continue(self._machine.opened())

    def on_response(self, stream, response):
        self._carry(lambda: stream is self._stream and self._continue(self._machine.received(response)))

    def on_end(self, stream):
        self._carry(lambda: stream is self._stream and self._leave())

    def _continue(self, request):
        if self.is_dead:
            return
        if request is None:
            pause_s = renewal_pause_s(self.ttl_s / 3, self._simulator.now, self._phase)
            return self._set_timer(pause_s, lambda: self._continue(self._machine.renewal_due()))
        self._carry(partial(self._stream.send_to_server, request.SerializeToString()))
        # A dead connection or another member's response ends the wait early.
        wait_s = self._simulator.random.choice((self.ttl_s / 3, self.ttl_s / 6 + TIMEOUT_S))
        self._set_timer(wait_s * self._machine.patience, self._give_up)

    def _give_up(self):
        self._schedule.counts["streams_given_up"] += 1
        self._simulator.schedule(self.ttl_s, partial(self._carry, self._stream.close))
        self._leave()

    def _leave(self):
        self._stream = None
        self._machine.closed(ConnectionLost("the stream has failed"))
        self._set_timer(FIRST_PAUSE_S, self.connect)

    def _set_timer(self, seconds, call):
        """Replaces the announcer's only timer."""
        self._timer_number = number = self._timer_number + 1
        self._simulator.schedule(
            seconds, lambda: number == self._timer_number and not self.is_dead and call()
        )


class TroubleSchedule(Schedule):
    """Runs the episodes, and checks which instances the store has deregistered."""

    def _run_phases(self):
        random = self.simulator.random
        self.network.is_healed, self.clients_network = True, Network(self.simulator)
        # A silence of fewer than three hosts is no evidence of an outage, so at least three have the shortest TTL.
        ttls_s = [2] * 3 + [random.choice(TTLS_S) for _ in range(random.randint(2, 7))]
        hosts = [
            [
                TryingAnnouncer(self, f"10.0.0.{host}", 10 * host + each, ttl_s)
                for each in range(random.randint(1, 2))
            ]
            for host, ttl_s in enumerate(ttls_s, 1)
        ]
        self._run(2.0)
        for host in hosts:
            for announcer in host:
                announcer.connect()
        self._run(3.0)
        for _ in range(random.randint(1, 3)):
            random.choice((self._outage, self._slow_members))()
            self._run(random.uniform(0.5, 6.0))
        self._run(2 * AHEAD_S)
        if self.history.lease_ends:
            raise Violation("instance lost", str(self.history.lease_ends[0]))
        for announcer in hosts[0]:
            announcer.is_dead = True
        self._run(hosts[0][0].ttl_s + SLACK_S)
        if {end.lease for end in self.history.lease_ends} != {announcer.lease for announcer in hosts[0]}:
            raise Violation("dead host kept", str(self.history.lease_ends))

    def _run(self, seconds):
        self.simulator.run_until(self.simulator.now + seconds)

    def _outage(self):
        random = self.simulator.random
        self.clients_network.is_down = True
        for _ in range(random.randint(1, 3)):
            self._run(random.uniform(1.0, 5.0))
            if random.random() < 0.5:
                self._change_leader()
        self._run(random.choice((0.1, 0.5, 1.0, 2.0)))
        self.clients_network.restore()

    def _slow_members(self):
        random = self.simulator.random
        if random.random() < 0.5:
            self._change_leader()
        for _ in range(random.randint(5, 25)):
            paused_s = random.choice((0.4, 0.9))
            for member in self.members.values():
                if member.process is not None:
                    member.process.paused_until = self.simulator.now + paused_s
            self._run(paused_s + 0.1)

    def _change_leader(self):
        running = [member for member in self.members.values() if member.process is not None]
        for leader in running if len(running) == len(self.members) else ():
            if leader.driver.is_leader:
                self.counts["leader_changes"] += 1
                return self.simulator.random.choice(
                    (leader.crash, leader.stop, leader.driver.transfer_to_longest_log)
                )()

    def check(self):
        """Does nothing, because the history has no operations."""


def run_trouble(seed, on_trace=None):
    options = replace(
        NO_FAULTS,
        hands_over_often=False,
        clock_skew=0.0,
        max_expiry_hold_s=60.0,
        down_s=1.5,
        request_timeout_s=5.0,
    )
    return run_schedule(seed, on_trace, options=options, kind=TroubleSchedule)
