"""HTTP/2 between clients and the built-in proxy. Instances always get HTTP/1.1.

    tls.py ─► session.py: one connection ─► stream.py, request.py, exchange.py: one request ─► BuiltinProxy

budget.py limits the memory of a connection's streams, and admission.py how many of them a crowded proxy forwards.
Only codec.py knows the HTTP/2 library. See docs/development/decisions/0014-http2.md.
"""

import importlib.util


def missing_package() -> str:
    """Returns the name of the HTTP/2 library if it is not installed, or "". Does not load the library."""
    return "" if importlib.util.find_spec("ngh2") else "ngh2"
