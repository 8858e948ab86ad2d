"""Tries the storage of an archive before members are told to use it."""

import contextlib
import os
from collections.abc import Mapping
from urllib.parse import unquote, urlsplit

from kvstore.member.archive.stores import StoreFailed, open_store
from kvstore.member.archive.volumes import create_root

RETRY_S = 3.0
"""The seconds for which a bucket's transient failures are retried, which is short because an operator is waiting."""
_DIRECTORY = "kvstore-check"  # Readers ignore it, because it is not the name of a history.


def storage_problem(url: str, variables: Mapping[str, str]) -> str:
    """Lists, writes and deletes a file as a member would, and returns the reason for a failure, or "". `variables`
    replace this process's AWS_* variables, because the library for buckets reads its credentials from there."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update({name: value for name, value in variables.items() if name.startswith("AWS_")})
    try:
        store = open_store(url, retry_s=RETRY_S)
        if url.startswith("file:"):
            create_root(unquote(urlsplit(url).path))
        store.list(_DIRECTORY)
        store.write(f"{_DIRECTORY}/empty", [b""])
    except OSError as error:
        return f"{error.filename}: {error.strerror}"
    except (StoreFailed, ValueError) as error:
        return str(error)
    with contextlib.suppress(StoreFailed):  # Credentials that cannot delete are enough for a backup.
        store.delete(f"{_DIRECTORY}/empty")
    return ""
