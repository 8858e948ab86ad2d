"""What the played hosts announce, and how they use TLS."""

import ssl

from kvstore.shared.instance import Instance


def instance(host, number, weight=100, tags=()):
    """number: of the host's instances. Those with the same number belong to the same service."""
    address = f"10.{host >> 16}.{host >> 8 & 255}.{host & 255}:{8000 + number}"
    return Instance(
        service=f"service-{number}",
        id=address,
        address=address,
        weight=weight,
        tags=tags,
        host=f"host-{host}",
    )


def trusting():
    """Accepts the certificate that a member has made for itself."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context
