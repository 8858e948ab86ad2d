"""Makes the benchmarks independent of the host's OpenSSL configuration."""

import os
import sys
from pathlib import Path

CONFIGURATION = str(Path(__file__).resolve().with_suffix(".cnf"))


def use_own_configuration():
    """Restarts this program with OPENSSL_CONF, which its children inherit. OpenSSL reads that variable only once."""
    if os.environ.get("OPENSSL_CONF") != CONFIGURATION:
        os.execve(
            sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | {"OPENSSL_CONF": CONFIGURATION}
        )
