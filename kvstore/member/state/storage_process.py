"""The former entry point of the storage process, for a member that was started before its files were upgraded."""

from kvstore.member.state.storage.process import main

__all__ = ["main"]
