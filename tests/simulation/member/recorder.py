"""Records what the members apply, and compares them with each other and with the reference model.

The first member that applies an entry also makes the reference model apply it; both must give the same results. Every
other member must get the same entry and give the same results.
"""

from collections import Counter

from kvstore.guarantees.history import Violation
from kvstore.guarantees.model import RequestFails
from kvstore.member.commands import Kind, decode_commands, decode_header
from tests.simulation.checkers.replica_state import differences, digest, memory_state
from tests.simulation.member.reference_model import ReferenceModel
from tests.unit.state.harness import whole


class Recorder:
    """Records every entry that a member applies. Raises Violation if two members differ."""

    def __init__(self, simulator, history, *, check_every):
        self.simulator = simulator
        self.history = history
        self.reference = ReferenceModel(simulator, history)
        self.last_applied = 0  # the highest index that any member has applied
        self.elections = 0
        self.transfers_end_at = 0.0  # when all snapshots that were sent will have been transferred
        self.snapshots_sent = 0
        self.hand_overs = 0  # leadership transfers by slow leaders
        self.snapshots_installed = Counter()  # by member
        self.states_compared = 0
        self.entries_compared = 0
        self._check_every = check_every
        self._replayed = 0  # commands of the next entry that the reference model has applied
        # Index -> term, data and results, or term and configuration, as the first member applied the entry.
        self._entries = {}
        # Index -> member, hash and records of the first state that was seen there.
        self._states = {}

    def wrap(self, member_id, machine):
        return RecordedMachine(self, member_id, machine)

    def leader_elected(self):
        self.elections += 1
        self.history.elections_s.append(self.simulator.now)

    def installed(self, member_id, machine, meta):
        """Called after a member has installed a snapshot."""
        self.snapshots_installed[member_id] += 1
        if (machine.applied_index, machine.applied_term) != (meta.index, meta.term):
            raise Violation("snapshot", f"{meta} holds {machine.applied_index}@{machine.applied_term}")
        if meta.index > self.last_applied:
            raise Violation("snapshot", f"n{member_id} installs {meta}, and {self.last_applied} is applied")
        self.compare_state(member_id, machine)

    def applied(self, member_id, machine, index, term, data, outcomes):
        """Called after a member has applied an entry for the first time. `outcomes` is None if the entry was a
        duplicate."""
        if outcomes is not None:
            outcomes = [whole(machine, outcome) for outcome in outcomes]
        comparable = None if outcomes is None else [_comparable(outcome) for outcome in outcomes]
        if self._is_first(member_id, index, (term, data, comparable)):
            self._replay(index, term, data, outcomes)
            self._replayed = 0
        if index % self._check_every == 0:
            self.compare_state(member_id, machine)

    def _is_first(self, member_id, index, entry):
        """Records an entry, or compares it with what another member has applied at this index."""
        if index <= self.last_applied:
            self.entries_compared += 1
            if entry != self._entries[index]:
                text = f"n{member_id} applies {entry} at {index}, another member {self._entries[index]}"
                raise Violation("apply", text)
            return False
        if index != self.last_applied + 1:
            text = f"n{member_id} applies {index}, the entry before was {self.last_applied}"
            raise Violation("apply", text)
        self.last_applied, self._entries[index] = index, entry
        return True

    def applied_in_part(self, machine, index, term, data, outcomes):
        """Called when a member has applied part of a large entry, whose writes clients may already read. `outcomes` are
        those of the commands that are finished."""
        if index != self.last_applied + 1:
            return
        if len(outcomes) > self._replayed:
            outcomes = [whole(machine, outcome) for outcome in outcomes]
            self._replay(index, term, data, outcomes)
            self._replayed = len(outcomes)
        kind, payload = decode_commands(data)[len(outcomes)]
        if kind == Kind.LEASE_EXPIRE:  # each lease expires in a separate revision
            self.reference.expire(payload, term, machine.revision)

    def applied_config(self, member_id, machine, index, term, conf, members):
        """Records an applied entry that changes the configuration."""
        if self._is_first(member_id, index, (term, conf)):
            self.reference.members = set(members)
        self.compare_state(member_id, machine)

    def compare_state(self, member_id, machine):
        """Compares the state of a member with the first state that was seen at the same index."""
        index, records = machine.applied_index, memory_state(machine)
        state_hash = digest(records)
        first_seen = self._states.setdefault(index, (member_id, state_hash, records))
        if first_seen[1] != state_hash:
            text = "; ".join(differences(records, first_seen[2]))
            raise Violation("equality", f"n{member_id} and n{first_seen[0]} differ at {index}: {text}")
        self.states_compared += first_seen[0] != member_id

    def _replay(self, index, term, data, outcomes):
        """Applies the commands that have outcomes to the reference model, and compares the results. Skips the commands
        that the model has already applied."""
        if not data:
            return
        if not self._replayed:
            header, batches = decode_header(data), self.reference.last_batches
            batch = header.incarnation, header.sequence
            is_new = batch > batches.get(header.origin, (0, 0))
            if is_new != (outcomes is not None):
                raise Violation(
                    "apply", f"entry {index}@{term} {header}: new: {is_new}, applied: {not is_new}"
                )
            if not is_new:
                return
            batches[header.origin] = batch
        for (kind, payload), outcome in list(zip(decode_commands(data), outcomes))[self._replayed :]:
            self._compare(index, kind, payload, term, outcome)

    def _compare(self, index, kind, payload, term, outcome):
        try:
            expected, actual = self.reference.apply(kind, payload, term), outcome
            if isinstance(outcome, tuple):
                response = expected[1]
                actual = outcome[0], None if response is None else type(response).FromString(outcome[1])
        except RequestFails as refusal:
            expected, actual = refusal.args[0], type(outcome).__name__
        if actual != expected:
            text = f"{Kind(kind).name} in entry {index} gave {actual!r}, not {expected!r}"
            raise Violation("semantics", text)


class RecordedMachine:
    """A state machine that reports to the recorder what it applies."""

    def __init__(self, recorder, member_id, machine):
        self._recorder = recorder
        self._member_id = member_id
        self._machine = machine

    def __getattr__(self, name):
        return getattr(self._machine, name)

    def apply(self, index, term, data):
        machine = self._machine
        is_new = index > machine.applied_index
        outcomes = machine.apply(index, term, data)
        if is_new and machine.applied_index == index:
            self._recorder.applied(self._member_id, machine, index, term, data, outcomes)
        elif is_new:
            self._recorder.applied_in_part(machine, index, term, data, machine._applier._outcomes)
        return outcomes

    def apply_config(self, index, term, conf, *, members, added):
        machine = self._machine
        is_new = index > machine.applied_index
        machine.apply_config(index, term, conf, members=members, added=added)
        if is_new:
            self._recorder.applied_config(self._member_id, machine, index, term, conf, members)


def _comparable(outcome):
    return outcome if isinstance(outcome, tuple) else (type(outcome).__name__, outcome.args)
