"""A member that was started before an upgrade launches its storage process from here."""

from kvstore.member.state.storage.process import main

__all__ = ["main"]
