"""Enforces the cluster's revocations on this member's connections, and implements kvstore.v1.Certificates."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore import errors, log
from kvstore.member.api.context import Context
from kvstore.pb import certificates_pb2 as pb
from kvstore.rpc import Methods, UnaryCall
from kvstore.shared.certs_layout import revocations

if TYPE_CHECKING:  # a member without TLS does not import these modules
    from kvstore.transport.tls.acceptor import TlsAcceptor


class CertificateService:
    """Passes certificate revocations, which are stored as replicated roles, to the TLS acceptors. Reports the
    certificates and revocations in force."""

    def __init__(self, context: Context, acceptors: Sequence[TlsAcceptor]) -> None:
        self._context = context
        self._acceptors = acceptors
        self._revocations: dict[str, int] = {}
        if acceptors:
            context.guard.changed.append(self._enforce)
            self._enforce()

    def methods(self) -> Methods:
        status = self._context.unary(pb.CertificatesStatusRequest, self._status)
        return {"/kvstore.v1.Certificates/Status": status}

    def _enforce(self) -> None:
        current_revocations = revocations(self._context.auth.roles)
        if current_revocations != self._revocations:
            self._revocations = current_revocations
            for acceptor in self._acceptors:
                acceptor.revoke(current_revocations)

    def _status(self, call: UnaryCall, request: pb.CertificatesStatusRequest) -> None:
        def respond(read_future: asyncio.Future[list[pb.TlsSide]]) -> None:
            if call.cancelled or read_future.cancelled():
                return
            if isinstance(error := read_future.exception(), Exception):
                log.unexpected(error)
                errors.fail(call, errors.Internal())
                return
            response = pb.CertificatesStatusResponse(sides=read_future.result())
            for holder, until_s in sorted(self._revocations.items()):
                response.revocations.add(holder=holder, issued_until_s=until_s)
            self._context.reply(call, response)

        if self._acceptors:
            loop = asyncio.get_running_loop()
            loop.run_in_executor(self._acceptors[0].pool, self._read_sides).add_done_callback(respond)
        else:
            self._context.reply(call)

    def _read_sides(self) -> list[pb.TlsSide]:
        """Returns the certificates of each TLS side (client and peer). Blocks while it reloads changed files."""
        sides = []
        for acceptor in self._acceptors:
            material = acceptor.reloader.current()
            sides.append(
                pb.TlsSide(
                    side=acceptor.reloader.settings.side,
                    certificates=material.certificates,
                    trusted=material.trusted,
                    reload_error=acceptor.reloader.problem.encode(errors="backslashreplace").decode(),
                )
            )
        return sides
