"""Calls Enroll on behalf of a host. Functions raise Refused, and Unavailable if a later attempt may succeed."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from kvstore import client as aio
from kvstore.certs import authority
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.rpc.methods import Method
from kvstore.hosts import channel, pem
from kvstore.hosts.application import Applicant, host_id
from kvstore.hosts.records import Refused, Unavailable
from kvstore.hosts.token import Token
from kvstore.pb.hosts_pb2 import EnrollRequest, EnrollResponse
from kvstore.shared.certs_layout import ENROLL_PATH, MEMBER_DNS_NAME
from kvstore.shared.system.memory_files import as_path

__all__ = ["ENROLL", "Applicant", "host_id", "join", "new_key", "renew"]
ENROLL = Method(ENROLL_PATH, EnrollRequest, EnrollResponse)


def new_key() -> str:
    """Returns a new private key in PEM."""
    return pem.of_key(authority.new_key())


async def join(token: Token, applicant: Applicant, endpoints: Sequence[str] = ()) -> EnrollResponse:
    """Enrolls a host with a token, trying each of the token's seeds and then `endpoints` once."""
    with as_path(token.trusted.encode()) as ca, as_path((token.certificate + token.key).encode()) as pair:
        try:
            return await renew(aio.Tls(ca, pair, pair), [*token.seeds, *endpoints], applicant)
        except Unavailable:
            if token.expires_s <= time.time():
                raise Refused("the join token has expired: create another with `kvctl host token`") from None
            raise


async def renew(tls: aio.Tls, endpoints: Sequence[str], applicant: Applicant) -> EnrollResponse:
    """Enrolls a host with the certificate in `tls`, trying each endpoint once."""
    urls, problems, rejections = list(dict.fromkeys(endpoints)), [], 0
    try:
        request, client = applicant.request(), aio.Client(urls, tls=tls, wait_for_endpoints=False)
    except ValueError as error:
        raise Refused(str(error)) from None
    async with client:
        for endpoint in parse_endpoints(urls):
            # Any member will do, so a seed can be a DNS name or load balancer that is in no member's certificate.
            member = replace(endpoint, secure=True, domain=MEMBER_DNS_NAME)
            try:
                return await client.caller.at(member, ENROLL, request, timeout_s=channel.TIMEOUT_S)
            except aio.PermissionDenied as error:
                raise Refused(error.message) from None
            except aio.ClientError as error:
                problems.append(
                    error.message if endpoint.name in error.message else f"{endpoint.name}: {error.message}"
                )
                rejections += isinstance(error, aio.Unauthenticated)
    raise (Refused if rejections else Unavailable)("; ".join(problems))
