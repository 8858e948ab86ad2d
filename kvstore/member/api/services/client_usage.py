"""kvstore.v1.Overview/Clients: reports each client's usage of this member, for `kvctl top`."""

from kvstore.member.api.context import Context
from kvstore.pb.overview_pb2 import ClientsRequest, ClientsResponse, ClientUsage
from kvstore.rpc import Methods, UnaryCall


class ClientUsageService:
    def __init__(self, context: Context) -> None:
        self._context = context

    def methods(self) -> Methods:
        return {"/kvstore.v1.Overview/Clients": self._context.unary(ClientsRequest, self.clients)}

    def clients(self, call: UnaryCall, request: ClientsRequest) -> None:
        clients = [
            ClientUsage(
                address=usage.address,
                user=usage.user,
                calls=usage.calls,
                cpu_s=usage.seconds,
                received_bytes=usage.received_bytes,
                sent_bytes=usage.sent_bytes,
            )
            for usage in self._context.usages.known.values()
        ]
        self._context.reply(call, ClientsResponse(clients=clients))
