"""The former entry point of the database check, for a member that was started before its files were upgraded."""

from kvstore.member.state.storage.check_process import main

__all__ = ["main"]
