"""Command failures: one line on stderr and an exit status, which matches etcdctl's if etcdctl defines one."""

ERROR = 1
BAD_CONNECTION = 2
INVALID_INPUT = 3
BAD_FEATURE = 4
INTERRUPTED = 5
NO_MATCH = 6
"""The store responded, but no key matched or a condition was false. etcdctl has no such status."""
BAD_ARGUMENTS = 128


class CommandFailed(Exception):
    """A command has failed. `message` is printed after "Error: "; it is None if the error was already printed.
    `hint` is printed on the next line, and only on a terminal."""

    def __init__(self, message: str | None, status: int = ERROR, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.hint = hint


def bad_arguments(message: str, *, hint: str = "") -> CommandFailed:
    return CommandFailed(message, BAD_ARGUMENTS, hint=hint)
