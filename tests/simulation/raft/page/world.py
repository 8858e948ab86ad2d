"""The simulator page's cluster: a Schedule that advances step by step and accepts the user's actions.

A run can be replayed from its seed and its actions, because each action is recorded with the number of prior events.
"""

import json
import math
import re
from contextlib import ExitStack
from dataclasses import fields

from raft import (
    AppendEntries,
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
    VoteResponse,
    invariants,
)
from tests.simulation.mutants import elections, logs, reads
from tests.simulation.mutants.patches import mutated
from tests.simulation.raft.options import Options
from tests.simulation.raft.schedule import Schedule, run_schedule

MEMBERS = 5
ENTRIES_SHOWN = 24
WRITES = 0.08
"""The probability that a step proposes one to five entries, which results in about one write per seven ticks."""
SLOW_DISK_TICKS = 15.0
"""The delay of a slow disk in ticks. It exceeds the election timeout."""
FAULTS_EVENTS = 1000
CALM = Options(
    **dict.fromkeys((each.name for each in fields(Options)), 0)
    | {"nodes": MEMBERS, "delay_max": 0.9, "disk_delay_max": 0.4, "proposal": WRITES}
)
"""The options of a run whose only faults are those that the user injects."""
BUGS = {
    each.__name__: each
    for each in (
        elections.one_vote_is_enough,
        elections.vote_forgotten_at_restart,
        elections.vote_without_log_check,
        elections.no_check_quorum,
        logs.append_acknowledged_before_persist,
        logs.older_term_committed_by_counting,
        logs.commit_beyond_the_message,
        reads.read_without_a_round,
    )
}
_MESSAGE = re.compile(r" *[\d.]+  n\d+@\d+ -> n\d+ [A-Z]")
_VOTES = (PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse)


def bugs():
    """Returns the name and description of each seeded bug as JSON."""
    return json.dumps({name: (bug.__doc__ or "").partition(": ")[2] for name, bug in BUGS.items()})


def search(bug, seed):
    """Runs one schedule of random faults with the bug. Returns the violation, or "" if there is none."""
    with mutated(BUGS[bug]):
        return run_schedule(seed, events=FAULTS_EVENTS).violation


class World:
    """A simulated cluster. Close it before creating another, because its bug stays patched in until then."""

    def __init__(self, seed, *, faults=False, bug="", acts="[]"):
        """With `faults`, the seed generates faults as in `make sim SEED=n`. `acts` is a JSON list of the actions of an
        earlier run, which are replayed."""
        self._patches = ExitStack()
        if bug:
            self._patches.enter_context(mutated(BUGS[bug]))
        self._lines = []
        self._sent = []
        self._schedule = Schedule(
            seed,
            events=FAULTS_EVENTS if faults else math.inf,
            on_trace=self._lines.append,
            options=None if faults else CALM,
        )
        self._cluster = self._schedule.cluster
        self._cluster.on_sent = self._note_sent
        self._steps = self._schedule.steps()
        self._acts = []
        self._pending_acts = json.loads(acts)
        self._checks = 0
        self._ended = ""  # why the run has ended
        self._violation = ""

    def close(self):
        self._patches.close()

    def _note_sent(self, message, delay):
        now = self._schedule.simulator.now
        kind = "vote" if isinstance(message, _VOTES) else "beat"
        if isinstance(message, AppendEntries) and message.entries:
            kind = "entries"
        self._sent.append((message.sender, message.to, kind, now, now + delay))

    def advance(self, until):
        """Runs until the given time in ticks, or until an invariant is violated. Returns state()."""
        simulator = self._schedule.simulator
        while not self._ended and simulator.now < until:
            while self._pending_acts and self._pending_acts[0][0] <= simulator.events:
                self.act(*self._pending_acts.pop(0)[1:])
            self._guarded(lambda: next(self._steps))
            self._checks += 1
        return self.state()

    def _guarded(self, step):
        try:
            step()
        except StopIteration:
            self._ended = (
                "All faults have ended. The cluster has a leader, and every member has all committed writes."
            )
        except AssertionError as error:
            self._violation = self._ended = str(error) or type(error).__name__
        except Exception as error:  # a real member would crash
            self._violation = self._ended = repr(error)

    # User actions

    def act(self, name, *members):
        """Records and performs an action. `name` selects one of the methods below."""
        if self._ended:
            return
        self._acts.append([self._schedule.simulator.events, name, *members])
        self._guarded(lambda: getattr(self, f"_{name}")(*members))

    def _write(self):
        self._schedule.propose(1)

    def _crash(self, member):
        node = self._cluster.nodes[member]
        if node.raw is None:
            self._cluster.restart(node)
        else:
            self._cluster.crash(node)

    def _slow(self, member):
        node = self._cluster.nodes[member]
        node.disk_delay_min = 0.0 if node.disk_delay_min else SLOW_DISK_TICKS
        self._trace(f"the disk of n{member} is {'slow' if node.disk_delay_min else 'fast again'}")

    def _link(self, one, other):
        """Cuts the link between two members, or restores it."""
        both = {(one, other), (other, one)}
        is_cut = both <= self._cluster.cut
        self._cluster.cut = self._cluster.cut - both if is_cut else self._cluster.cut | both
        self._trace(f"the link between n{one} and n{other} is {'restored' if is_cut else 'cut'}")

    def _isolate(self, member):
        """Cuts all links of a member, or restores them."""
        links = {
            pair
            for other in self._cluster.ids
            if other != member
            for pair in ((member, other), (other, member))
        }
        is_cut = links <= self._cluster.cut
        self._cluster.cut = self._cluster.cut - links if is_cut else self._cluster.cut | links
        self._trace(f"n{member} is {'reconnected' if is_cut else 'isolated'}")

    def _heal(self):
        self._cluster.cut = set()
        for node in self._cluster.nodes.values():
            node.disk_delay_min = 0.0
            if node.raw is None:
                self._cluster.restart(node)
        self._trace("all faults are cleared")

    def _trace(self, text):
        self._schedule.simulator.trace(text)

    # State for the page

    def acts(self):
        return json.dumps(self._acts)

    def state(self):
        """Returns the cluster's state, and the messages and trace lines since the last call, as JSON."""
        trace = [line for line in self._lines if not _MESSAGE.match(line) and "Options(" not in line]
        sent = list(self._sent)
        self._lines.clear()
        self._sent.clear()
        history = self._cluster.history
        return json.dumps(
            {
                "now": self._schedule.simulator.now,
                "members": [self._member(node) for node in self._cluster.nodes.values()],
                "cut": [
                    pair
                    for pair in sorted(self._cluster.cut)
                    if pair[0] < pair[1] or pair[::-1] not in self._cluster.cut
                ],
                "sent": sent,
                "trace": trace,
                "committed": history.highest,
                "terms": len(history.leaders),
                "checks": self._checks,
                "ended": self._ended,
                "violation": self._violation,
                "rule": _rule(self._violation),
            }
        )

    def _member(self, node):
        state = {
            "id": node.id,
            "slow": bool(node.disk_delay_min),
            "paused": node.paused_until > self._schedule.simulator.now,
        }
        if node.raw is None:
            disk = node.disk
            entries = [[entry.index, entry.term, "disk"] for entry in disk.entries[-ENTRIES_SHOWN:]]
            return {**state, "role": "down", "term": disk.hard_state.term, "log": entries}
        raft, log = node.raw, node.raw.log
        first = max(log.first_index, log.last_index - ENTRIES_SHOWN + 1)
        entries = []
        for index in range(first, log.last_index + 1):
            level = "committed" if index <= log.committed else "disk" if index <= log.durable else "memory"
            entries.append([index, log.term(index) or 0, level])
        return {**state, "role": raft.role.name.lower(), "term": raft.term, "log": entries}


def _rule(violation):
    """Returns the text in raft/invariants.py of the invariant that a violation names."""
    invariant = re.match(r"I\d", violation)
    if invariant is None:
        return ""
    text = re.search(
        rf"^ {invariant[0]}  (.*?)(?=\n I\d|\Z)", invariants.__doc__ or "", re.MULTILINE | re.DOTALL
    )
    return " ".join(text[1].split()).partition(". ")[0] if text else ""
