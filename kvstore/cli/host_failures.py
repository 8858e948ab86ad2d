"""Turns the errors of kvstore.up and kvstore.hosts into the messages and exit statuses of kvctl."""

import contextlib
import os
from collections.abc import Iterator

from kvstore.certs.names import CertsError
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.client import ClientError
from kvstore.hosts.records import HostsError
from kvstore.up.flags import InvalidFlag


@contextlib.contextmanager
def host_failures(directory: str | os.PathLike[str]) -> Iterator[None]:
    """Raises CommandFailed for the errors of a block that works on the directory of `kvctl up`."""
    try:
        yield
    except InvalidFlag as error:
        raise bad_arguments(str(error)) from None
    except (CertsError, HostsError, ClientError, ValueError) as error:
        raise CommandFailed(str(error)) from None
    except OSError as error:
        remedy = "; run as root, or choose another --dir" if isinstance(error, PermissionError) else ""
        raise CommandFailed(f"{error.filename or directory}: {error.strerror or error}{remedy}") from None
