"""Swarm testing: each seed draws its own mix of faults, so that no fault hides behind the others."""

from dataclasses import dataclass, field, fields


def drawn(draw):
    """A field whose value is drawn from a random generator."""
    return field(metadata={"draw": draw})


def between(low, high):
    return drawn(lambda random: random.uniform(low, high))


def one_of(*values):
    return drawn(lambda random: random.choice(values))


def up_to(random, high, chance):
    return random.uniform(0, high) if random.random() < chance else 0.0


def sometimes(high, chance=0.5):
    """A field that is drawn from 0 to `high` with probability `chance`, and is 0 otherwise."""
    return drawn(lambda random: up_to(random, high, chance))


def draw_all(options, random):
    """Returns an instance of the dataclass `options`, with its drawn() fields drawn in order."""
    return options(**{each.name: each.metadata["draw"](random) for each in fields(options) if each.metadata})


@dataclass(frozen=True)
class Options:
    """The options of one schedule. Network faults are probabilities per message, and other faults are probabilities per
    step of the nemesis. Delays are in ticks."""

    nodes: int = one_of(1, 2, 3, 3, 3, 4, 5)  # voters of the initial configuration
    spare_nodes: int = one_of(0, 1, 2)  # nodes that only a membership change can add
    loss: float = sometimes(0.3, 0.6)
    duplication: float = sometimes(0.3, 0.6)
    delay_max: float = one_of(0.2, 1.0, 4.0, 12.0)
    disk_delay_max: float = one_of(0.1, 1.0, 6.0, 25.0)
    crash: float = sometimes(0.03, 0.6)
    pause: float = sometimes(0.02, 0.6)
    partition: float = sometimes(0.03, 0.6)
    one_way: float = sometimes(0.03, 0.4)  # a link loses everything in one direction
    compaction: float = drawn(lambda random: up_to(random, random.choice((0.1, 0.1, 0.8)), 0.6))
    proposal: float = one_of(0.1, 0.4, 0.8)
    read: float = sometimes(0.3, 0.6)
    # Clocks run at half to twice the nominal rate.
    tick_skew: bool = drawn(lambda random: random.random() < 0.4)
    transfer: float = sometimes(0.02, 0.3)
    membership: float = sometimes(0.05, 0.6)
    clog: float = sometimes(0.03, 0.4)  # a link delays everything in one direction
    crash_writing: float = sometimes(0.03, 0.4)  # crash of a node whose disk is still writing
    crash_new_leader: float = sometimes(0.6, 0.25)
    target_leaders: bool = drawn(lambda random: random.random() < 0.5)  # faults hit leaders and candidates
