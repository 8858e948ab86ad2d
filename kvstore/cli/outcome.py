"""Turns the failure of a command into one line on stderr and an exit status."""

import errno
from collections.abc import Callable

import click

from kvstore.cli.failures import BAD_ARGUMENTS, CommandFailed
from kvstore.cli.process import cannot_write, tell_terminal
from kvstore.shared.notation import printable_lines

INTERRUPTED_BY_SIGINT = 130
"""The exit status after Ctrl-C: 128 plus the number of the signal, as in a shell."""


def exit_status(command: Callable[[], int]) -> int:
    """Runs a command, and returns its exit status. Raises MemoryError, which start.py reports."""
    try:
        return command()
    except CommandFailed as failure:
        if failure.message is not None:
            click.echo(f"Error: {printable_lines(failure.message)}", err=True)
        if failure.hint:
            tell_terminal(f"Hint: {failure.hint}")
        return failure.status
    except UnicodeEncodeError as encode_error:  # keys are bytes; names of users, roles and members are text
        click.echo(f"Error: {encode_error.object!a} is not UTF-8; names must be valid UTF-8", err=True)
        return BAD_ARGUMENTS
    except KeyboardInterrupt, EOFError:  # Ctrl-C, or Ctrl-D at a prompt
        click.echo(err=True)  # as click does, to end the line
        return INTERRUPTED_BY_SIGINT
    except OSError as error:
        if error.errno == errno.ENOMEM:
            raise MemoryError from None
        return cannot_write(error)
