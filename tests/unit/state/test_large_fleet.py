"""The leader's decisions about 10,000 hosts with 50,000 instances, in virtual time."""

import pytest

from kvstore.member.state import sessions
from kvstore.member.state.expiry_hold import ExpiryHold
from kvstore.member.state.lessor import Lessor
from kvstore.member.state.replacements import no_role

pytestmark = pytest.mark.slow
HOST_COUNT, SIZE, STEP_S = 10_000, 5, 0.25
HANDSHAKES_PER_S = 200
"""The rate at which hosts return after an outage. The last one then waits for 50 s."""


class Fleet:
    """Each host has a status key. Every 50th host has just started, and has a TTL of 2 s instead of 30 s."""

    def __init__(self):
        self.lessor, self.step, self.expired = Lessor(), 0, {}
        self.ttls_s = [30 if host % 50 else 2 for host in range(HOST_COUNT)]
        self.returns_at = {}  # of the silent hosts
        for host in range(HOST_COUNT):
            keys = [b"/kvstore/services/%d/%d" % (number, host) for number in range(SIZE)]
            for lease_id, key in zip(
                self.leases(host), [*keys, b"/kvstore/hosts/status/%d" % host], strict=True
            ):
                self.lessor.grant(lease_id, 1000 * (self.ttls_s[host] if key in keys else 30))
                self.lessor.attach(lease_id, key)
            self.connect(host, 1)
        while not self.lessor.promote(
            0.0, lambda: ExpiryHold(60.0, no_role, is_inherited=False, missing_hosts=())
        ):
            pass

    @property
    def now(self):
        return self.step * STEP_S

    def leases(self, host):
        return range((SIZE + 1) * host + 1, (SIZE + 1) * (host + 1) + 1)

    def connect(self, host, stream_number):
        for lease_id in filter(self.lessor.exists, self.leases(host)):
            self.lessor.claim(
                lease_id, sessions.new_session(f"10.0.{host >> 8}.{host & 255}", stream_number, 0)
            )

    def run(self, seconds):
        periods = [int(ttl_s / 3 / STEP_S) for ttl_s in self.ttls_s]
        for _ in range(round(seconds / STEP_S)):
            self.step += 1
            now, step = self.now, self.step
            for host in [host for host, at in self.returns_at.items() if at <= now]:
                del self.returns_at[host]
                self.connect(host, 2)
            due = [host for host, period in enumerate(periods) if not (step + host + host // 50) % period]
            self.lessor.renew(
                [one for host in due if host not in self.returns_at for one in self.leases(host)], now
            )
            while True:
                for lease_id in self.lessor.tick(now):
                    self.expired[self.lessor.revoke(lease_id).id] = now
                if self.lessor.next_deadline() > now:
                    break


def test_an_outage_and_its_queue_of_handshakes_deregister_nothing():
    fleet = Fleet()
    fleet.run(11)
    fleet.returns_at = {host: fleet.now + 10 + host / HANDSHAKES_PER_S for host in range(HOST_COUNT)}
    fleet.run(70)
    assert not fleet.expired and not fleet.lessor.hold.held_count


def test_a_quarter_of_the_hosts_leave_within_their_ttl():
    fleet = Fleet()
    fleet.run(11)
    fleet.returns_at = dict.fromkeys(range(HOST_COUNT // 4), float("inf"))
    fleet.run(31)
    assert len(fleet.expired) == (SIZE + 1) * HOST_COUNT // 4
