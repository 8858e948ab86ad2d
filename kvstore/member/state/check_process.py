"""A member that was started before an upgrade launches the check of its database from here."""

from kvstore.member.state.storage.check_process import main

__all__ = ["main"]
