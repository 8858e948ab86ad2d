"""Decides which keys hold a cluster's own state, so that the commands that copy or rewind keys in bulk skip them."""

from typing import Final

from kvstore.cli import review
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import switch

PREFIXES: Final = (
    # An earlier or foreign CA, host record or generation locks hosts and administrators out.
    b"/kvstore/hosts/",
    # A proxy refuses to start on private keys that are encrypted with another cluster's secret, and an earlier state
    # brings back the keys that were discarded after a theft.
    b"/kvstore/certificates/",
    # A copy of this lock has no holder that would release it, so no member could restart to apply a setting.
    b"/kvstore/member-restart/",
)
FLAG: Final = "--include-system-keys"

include_flag = switch(
    FLAG,
    "Do not skip the keys that hold the cluster's identity, hosts and secrets. Overwriting these keys can lock out "
    "every host.",
)


def is_system_key(key: bytes) -> bool:
    """Returns whether a key holds the cluster's own state. For a prefix, True means that all of its keys do."""
    return key.startswith(PREFIXES)


class SystemKeys:
    """Tracks the system keys that one command skips. With `include`, which is the value of FLAG, it skips none."""

    def __init__(self, include: bool) -> None:
        self.include = include
        self.skipped: set[bytes] = set()
        self._unreported: list[bytes] = []

    def skips(self, key: bytes) -> bool:
        """Returns whether the command must skip the key, and if so, records the key for report()."""
        if self.include or not is_system_key(key):
            return False
        if key not in self.skipped:
            self.skipped.add(key)
            self._unreported.append(key)
        return True

    def report(self) -> None:
        """Lists on stderr the skipped keys that have not been listed yet."""
        review.list_keys(
            f"Skipping {{}} with the cluster's own state (see {FLAG}):", sorted(self._unreported)
        )
        self._unreported = []

    def check_prefix(self, prefix: bytes) -> None:
        """Raises CommandFailed if every key that could have the prefix would be skipped."""
        if not self.include and is_system_key(prefix):
            raise only_system_keys()

    def check_remainder(self, has_other_keys: bool) -> None:
        """Reports the skipped keys. Raises CommandFailed if the command has selected no other keys."""
        self.report()
        if self.skipped and not has_other_keys:
            raise only_system_keys()


def only_system_keys() -> CommandFailed:
    """Returns the error for a selection that consists of system keys."""
    return CommandFailed(
        "all selected keys are system keys, which hold the cluster's identity, hosts and secrets: select other keys, "
        f"or pass {FLAG}"
    )
