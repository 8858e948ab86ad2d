"""What the guides promise about a cluster after a sequence of steps. Hosts are identified by their numbers."""

from dataclasses import dataclass, replace

Hosts = frozenset[int]


@dataclass(frozen=True)
class Model:
    """The state of a cluster. The defaults describe a cluster that has just been founded."""

    voters: Hosts = frozenset({1})
    newcomers: Hosts = frozenset()
    """The members that joined while another was lost or slow. They may or may not have a vote yet."""
    plain: Hosts = frozenset()
    lost: Hosts = frozenset()
    """The hosts that are off for good, but have not been removed."""
    proxies: Hosts = frozenset({1})
    slow: Hosts = frozenset()
    """The voters that have a slow link, and may be far behind."""
    next_host: int = 2
    is_full: bool = False
    archives: bool = False
    is_restart_due: bool = False
    """Whether members may still run with earlier archive settings, because the cluster cannot spare one."""
    has_one_history: bool = False
    """Whether no recovery has added a history to the archive, so that a restore needs no --history."""
    storage_fails: bool = False
    has_export: bool = False
    backup: Model | None = None
    """The state at the time of the latest snapshot."""

    @property
    def members(self) -> Hosts:
        return self.voters | self.newcomers

    @property
    def hosts(self) -> Hosts:
        return self.members | self.plain

    @property
    def running(self) -> Hosts:
        return self.hosts - self.lost

    @property
    def dependable(self) -> Hosts:
        """The members that certainly vote and respond promptly."""
        return self.voters - self.lost - self.slow

    @property
    def is_degraded(self) -> bool:
        return self.dependable != self.voters

    @property
    def has_quorum(self) -> bool:
        return 2 * len(self.dependable) > len(self.voters)

    @property
    def is_predictable(self) -> bool:
        """Whether has_quorum is right even if the newcomers vote."""
        return self.has_quorum or 2 * len(self.members - self.lost) <= len(self.members)

    @property
    def accepts_writes(self) -> bool:
        return self.has_quorum and not self.is_full

    @property
    def archive_works(self) -> bool:
        return self.archives and not self.is_restart_due and not self.storage_fails

    @property
    def archive_fails(self) -> bool:
        return self.archives and not self.is_restart_due and self.storage_fails

    def is_ok(self, host: int) -> bool | None:
        """Returns whether `kvctl status` must succeed on a running host, or None if either result is right."""
        if not self.accepts_writes:
            return False
        if host in self.slow | self.newcomers or (host in self.members and self.is_restart_due):
            return None
        return not (host in self.members and self.archive_fails)

    def without(self, hosts: Hosts) -> Model:
        """Returns the state after the removal of hosts."""
        sets = ("voters", "newcomers", "plain", "lost", "proxies", "slow")
        return replace(self, **{name: getattr(self, name) - hosts for name in sets})

    def settled(self) -> Model:
        """Returns the state after the consequences that need no step."""
        model = self
        if not model.has_quorum:  # An operator repairs a slow link as soon as the cluster depends on it.
            model = replace(model, slow=frozenset())
        if not model.is_degraded:
            model = replace(model, voters=model.members, newcomers=frozenset())
        if not model.is_degraded and not model.is_full:
            model = replace(model, is_restart_due=False)
        return model
