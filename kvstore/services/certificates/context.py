"""The TLS settings of the built-in proxy."""

from __future__ import annotations

import ssl


def server_context() -> ssl.SSLContext:
    """Returns a context with the proxy's protocol settings, and without a certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    context.set_alpn_protocols(["http/1.1"])
    return context
