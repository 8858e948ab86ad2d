"""Signs and verifies a host's request to be enrolled.

A host's ID is the hash of a permanent key that signs the request, so nobody else can apply in its name. The keys of
its certificates are separate, and can be replaced.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from google.protobuf.message import DecodeError

from kvstore.certs.names import CertsError, parse_host
from kvstore.hosts import pem
from kvstore.hosts.records import Refused
from kvstore.pb.hosts_pb2 import EnrollRequest, HostApplication

NAME_LENGTH_MAX = 40
"""Longer host names are cut, which leaves room for a suffix."""
_SIGNATURE = ec.ECDSA(hashes.SHA256())


@dataclass(frozen=True)
class Applicant:
    """A host that wants certificates for `keys`, which are private keys in PEM by identity. hosts.proto describes the
    other fields."""

    id_key: str = field(repr=False)
    keys: Mapping[str, str] = field(repr=False)
    name: str
    address: str
    client_port: int = 0
    peer_port: int = 0
    has_member_data: bool = False
    held: Sequence[str] = ()

    def request(self) -> EnrollRequest:
        """Returns the signed request, which contains no private key. Raises ValueError for an invalid key."""
        application = HostApplication(
            name=self.name,
            address=self.address,
            public_keys={identity: _public_der(key) for identity, key in self.keys.items()},
            client_port=self.client_port,
            peer_port=self.peer_port,
            has_member_data=self.has_member_data,
            held=self.held,
        ).SerializeToString()
        if not isinstance(key := pem.key(self.id_key), ec.EllipticCurvePrivateKey):
            raise ValueError("the host's ID key is not an ECDSA key")
        return EnrollRequest(
            application=application,
            id_key=_public_der(self.id_key),
            signature=key.sign(application, _SIGNATURE),
        )


def host_id(id_key: str) -> str:
    """Returns the ID of the host that has this private key."""
    return _hash(_public_der(id_key))


def verify(request: EnrollRequest) -> tuple[str, HostApplication]:
    """Returns the host's ID and its application, with the name and address normalized. Raises Refused."""
    try:
        public_key(request.id_key).verify(request.signature, request.application, _SIGNATURE)
        application = HostApplication.FromString(request.application)
        application.address = parse_host(application.address)
        for der in application.public_keys.values():
            public_key(der)
    except InvalidSignature, DecodeError, ValueError, UnsupportedAlgorithm:
        raise Refused(
            "invalid application: expected P-256 keys and the signature of the host's ID key"
        ) from None
    except CertsError as error:
        raise Refused(str(error)) from None
    if (port := max(application.client_port, application.peer_port)) > 65535:
        raise Refused(f"invalid port {port}: expected at most 65535")
    application.name = (
        re.sub("[^A-Za-z0-9_.-]", "-", application.name).lstrip(".-")[:NAME_LENGTH_MAX] or "host"
    )
    return _hash(request.id_key), application


def public_key(der: bytes) -> ec.EllipticCurvePublicKey:
    key = load_der_public_key(der)
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("expected a P-256 key")
    return key


def _public_der(key: str) -> bytes:
    return pem.key(key).public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _hash(der: bytes) -> str:
    return hashlib.sha256(der).hexdigest()[:24]  # 96 bits put the search for another host's ID out of reach
