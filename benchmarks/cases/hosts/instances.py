"""The instances and the TLS context of the simulated hosts."""

import ssl

from kvstore.shared.instance import Instance


def instance(host, number, weight=100, tags=()):
    """Returns the instance with this number on a host. Instances with the same number belong to the same service."""
    address = f"10.{host >> 16}.{host >> 8 & 255}.{host & 255}:{8000 + number}"
    return Instance(
        service=f"service-{number}",
        id=address,
        address=address,
        weight=weight,
        tags=tags,
        host=f"host-{host}",
    )


def unverified_tls_context():
    """Returns a context that verifies nothing, so that it accepts a member's self-signed certificate."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context
