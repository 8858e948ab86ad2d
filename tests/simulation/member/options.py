"""Swarm testing: each seed draws its cluster, faults, limits and workloads."""

from dataclasses import dataclass, replace

from tests.simulation.raft.options import between, draw_all, drawn, one_of, sometimes

WORKLOADS = ("put", "kubernetes", "lease", "watch", "mixed")
MEMORY_LIMITS = (256_000, 800_000, 1 << 40)
"""The memory limits of members, in bytes. The low limits make backpressure start with little data."""


@dataclass(frozen=True)
class Options:
    """The options of one schedule. Rates are average events per simulated second. The fields up to
    `exit_report_chance` are drawn in order. The others are derived from those, so that adding an option does not change
    the drawn values of any seed."""

    members: int = one_of(1, 3, 3, 3, 3, 3, 5)
    duration_s: float = between(2.0, 5.0)
    # Network
    delay_s: float = one_of(0.001, 0.005, 0.02, 0.06)
    loss: float = sometimes(high=0.1)
    duplication: float = sometimes(high=0.1, chance=0.4)
    reorder: bool = drawn(lambda random: random.random() < 0.4)
    cut_rate: float = sometimes(high=1.0)
    one_way_rate: float = sometimes(high=1.0, chance=0.4)
    # Members
    crash_rate: float = sometimes(high=2.0, chance=0.6)
    torn_write_rate: float = sometimes(high=1.5, chance=0.4)
    blackout_rate: float = sometimes(high=0.5, chance=0.3)  # all members at once
    stop_rate: float = sometimes(high=0.7, chance=0.3)
    pause_rate: float = sometimes(high=1.0)
    pause_s: float = one_of(0.2, 1.0, 3.0)
    request_timeout_s: float = one_of(0.3, 0.8, 2.0)
    disk_delay_s: float = one_of(0.001, 0.005, 0.03)
    slow_disk_rate: float = sometimes(high=1.0, chance=0.4)
    disk_error_rate: float = sometimes(high=0.5, chance=0.2)
    storage_delay_s: float = one_of(0.002, 0.05, 0.4)
    transfer_rate: float = sometimes(high=0.5, chance=0.3)
    down_s: float = one_of(0.1, 0.5, 1.5)
    clock_skew: float = one_of(0.0, 0.0, 0.01, 0.1)  # the fraction by which clocks may run faster or slower
    # Limits of the members, much lower than in production, so that little data reaches them
    segment_bytes: int = one_of(4 << 10, 16 << 10)
    trim_commands: int = one_of(0, 5, 30, 10_000)
    tail_commands: int = one_of(0, 0, 5, 30)
    slice_steps: int = one_of(1, 1_000)
    bulk_items: int = one_of(1, 3, 20, 1000)
    removals_per_memtable: int = one_of(50, 20_000)  # old versions that compaction removes
    memtable_records_max: int = one_of(3, 20, 20_000)  # a memtable is sealed at this size
    fragment_bytes: int = one_of(100, 400)
    batch_bytes: int = one_of(300, 1 << 20)
    # Clients
    sessions: int = one_of(4, 6, 8)
    think_s: float = one_of(0.005, 0.02, 0.05)
    workloads: tuple[str, ...] = drawn(lambda random: tuple(random.choice(WORKLOADS) for _ in range(8)))
    compaction_s: float = one_of(0.1, 0.15, 0.2, 0.2, 0.0)
    value_bytes: int = one_of(0, 20, 300)
    check_every: int = one_of(5, 20)  # entries between two comparisons of the members' states
    # The chance that the sender of a lost message is told that the recipient's process has exited.
    exit_report_chance: float = sometimes(high=0.3, chance=0.4)
    # Derived from the fields above
    quotas: bool = False  # one client sets and removes quotas
    # Whether one client runs many watches, writes in bursts, and resumes the watches together.
    has_fleet: bool = False
    long_keys: bool = False  # some keys have a common prefix that is too long for an LMDB key
    checkpoint_step_s: float = 2.0  # the interval between lease checkpoints
    step_items: int = 1_000  # the keys, commands or records that a member processes in one step
    direct_writes: bool = False  # small log writes bypass the writer's queue
    has_operator: bool = False  # an operator changes the membership
    strict_reconfig: bool = True  # --strict-reconfig-check
    standstill_s: float = 0.2  # how long the log is retained for a follower that makes no progress
    memory_bytes: int = 1 << 40  # a member's memory limit, which MemoryBudget divides
    has_catch_up_phase: bool = False  # after the faults, a member is stopped and must catch up under load
    leader_changes: bool = False  # the leader changes while that member catches up
    slow_disk_s: float = 1.0
    hands_over_often: bool = False  # a slow leader transfers leadership after much shorter delays than usual
    snapshot_bytes_per_s: float = 1e6  # the transfer rate; most snapshots have 50 to 100 kB
    max_expiry_hold_s: float = 60.0  # --max-expiry-hold

    @classmethod
    def draw(cls, random):
        drawn_options = draw_all(cls, random)
        # The low digits of a drawn value are the source of randomness for the derived options.
        digits = int(drawn_options.duration_s * 1e6)
        hands_over_often = digits // 5 % 2 == 0
        return replace(
            drawn_options,
            hands_over_often=hands_over_often,
            slow_disk_rate=max(drawn_options.slow_disk_rate, 0.7 * hands_over_often),
            slow_disk_s=3.0 if hands_over_often else 1.0,
            quotas=digits % 4 == 0,
            long_keys=digits % 11 < 3,
            has_fleet=digits % 7 < 2,
            checkpoint_step_s=0.1 if digits % 3 == 0 else 2.0,
            step_items=(1, 3, 1_000)[digits // 240 % 3],
            direct_writes=digits // 12 % 2 == 0,
            has_operator=digits // 24 % 5 == 0,
            strict_reconfig=digits // 120 % 2 == 0,
            standstill_s=(0.3, 0.5, 30.0)[digits // 240 // 3 % 3],
            memory_bytes=MEMORY_LIMITS[digits // 240 // 162 % 3],
            # With one step per slice, members apply too slowly to catch up while clients write.
            has_catch_up_phase=digits // 240 // 27 % 3 == 0 and drawn_options.slice_steps > 1,
            leader_changes=digits // 240 // 81 % 2 == 0,
            snapshot_bytes_per_s=(1e6, 1e6, 5e4)[digits // 240 // 9 % 3],
        )
