"""TLS errors. They have their own module so that a member without TLS need not load the rest of the package."""

import sys


class TlsError(Exception):
    """A TLS file or setting is unusable. The message is one line that says which one, and why."""


def is_tls_error(problem: BaseException) -> bool:
    """Returns whether `problem` is an ssl.SSLError, without importing ssl. If ssl is not loaded, no such error can
    exist."""
    ssl = sys.modules.get("ssl")
    return ssl is not None and isinstance(problem, ssl.SSLError)
