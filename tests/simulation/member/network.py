"""The network between members. It delays, loses, duplicates and reorders messages, separately in each direction.

Messages are encoded and decoded as on a real connection, so members share no objects. Requests are never duplicated.
"""

from collections import defaultdict

from kvstore.member.wal.raft_codec import decode_message, encode_message
from kvstore.shared.meters import PeerMeter

REPORT_DELAY_S = 0.02


class Network:
    """All links between members."""

    def __init__(self, simulator, options):
        self.simulator = simulator
        self.options = options
        self.peers = {}
        self.cut = set()  # the (sender, receiver) pairs of the links that drop all messages
        # Members that others cannot connect to, because they know a wrong URL.
        self.wrong_urls = set()
        self.is_healed = False
        self._last_arrivals = {}

    def is_connected(self, sender, to):
        """Returns whether a message can be delivered. Two members share one connection (kvstore/member/peers), so it is
        enough that one of them knows the other's URL."""
        if {sender, to} <= self.wrong_urls or (sender, to) in self.cut:
            return False
        return to in self.peers and self.peers[to].process is not None

    def send(self, sender, to, deliver, *, may_duplicate=True):
        """Calls deliver with the receiver: once, not at all, or twice if may_duplicate."""
        random, options = self.simulator.random, self.options
        copies = 1
        if not self.is_healed:
            if random.random() < options.loss:
                copies = 0
            elif may_duplicate and random.random() < options.duplication:
                copies = 2
        if not copies:
            self._report_lost(sender, to)
        for _ in range(copies):
            self.simulator.schedule(self._delay(sender, to), lambda: self._arrive(sender, to, deliver))

    def _delay(self, sender, to):
        simulator, options = self.simulator, self.options
        delay = simulator.random.uniform(0.0002, 0.002 if self.is_healed else options.delay_s)
        if options.reorder:
            return delay
        at = max(self._last_arrivals.get((sender, to), 0.0), simulator.now + delay)
        self._last_arrivals[sender, to] = at
        return at - simulator.now

    def _arrive(self, sender, to, deliver):
        if not self.is_connected(sender, to):
            self._report_lost(sender, to)
            return
        peer = self.peers[to]
        if peer.rejects(sender):
            self.peers[sender].on_removed()
            return
        peer.process.schedule(0.0, lambda: deliver(peer))

    def _report_lost(self, sender, to):
        """Sometimes tells the sender of a lost message that the receiver is unreachable, or that its process has
        ended."""
        process, random = self.peers[sender].process, self.simulator.random
        if process is not None and random.random() < 0.2:
            process.schedule(REPORT_DELAY_S, lambda: self.peers[sender].driver.report_unreachable(to))
        if (
            process is not None
            and self.options.exit_report_chance
            and random.random() < self.options.exit_report_chance
        ):
            process.schedule(REPORT_DELAY_S, lambda: self.peers[sender].driver.report_process_ended(to))


class PeerTransport:
    """Implements the member's PeerTransport interface for one process, on top of the simulated network."""

    def __init__(self, network, sender, process):
        self._network = network
        self._sender = sender
        self._process = process
        self._meters = defaultdict(PeerMeter)

    @property
    def peer_ids(self):
        return [node for node in self._network.peers if node != self._sender]

    def meter(self, node_id):
        return self._meters[node_id]

    def send(self, messages):
        for message in messages:
            parts = []
            encode_message(message, parts)
            self._send(message.to, b"".join(parts))

    def _send(self, to, data):
        sender, simulator = self._sender, self._network.simulator

        def deliver(peer):
            message = decode_message(data, 0, len(data), sender=sender, to=to)
            if simulator.is_traced:
                simulator.trace(f"n{sender} -> n{to} {message}")
            peer.driver.received([message])

        self._network.send(sender, to, deliver)

    def connected(self, node_id):
        return self._network.is_connected(self._sender, node_id)

    def notify(self, to_id, kind, payload):
        if not self._network.is_connected(self._sender, to_id):
            return False
        self._network.send(self._sender, to_id, lambda peer: peer.parts.notified(self._sender, kind, payload))
        return True

    def request(self, to_id, kind, payload, timeout_s, done):
        """Calls done once: with a response, or with an error."""
        waiting = [done]

        def finish(response, problem):
            if waiting:
                waiting.pop()(response, problem)

        def receive(response):
            if not self._process.ended:  # a restarted process must not get the response
                finish(response, None)

        def reply(response):
            self._network.send(to_id, self._sender, lambda requester: receive(response), may_duplicate=False)

        if not self._network.is_connected(self._sender, to_id):
            self._process.schedule(0.001, lambda: finish(None, ConnectionError("not connected")))
            return
        self._network.send(
            self._sender, to_id, lambda peer: peer.parts.requested(kind, payload, reply), may_duplicate=False
        )
        self._process.schedule(timeout_s, lambda: finish(None, TimeoutError("no answer")))
