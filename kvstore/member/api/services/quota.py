"""kvstore.v1.Quota: Set, Get, List, Remove. Reads are linearizable."""

from kvstore import errors
from kvstore.member.api.context import Context, Reply
from kvstore.member.api.writes import Prepared
from kvstore.member.commands import REQUIRED_VERSIONS, Kind
from kvstore.member.state.apply.quota_commands import check_prefix, count
from kvstore.member.state.encoding.key_ranges import prefix_range
from kvstore.pb import quota_pb2 as pb
from kvstore.rpc import Methods, UnaryCall
from kvstore.shared.scheduler import Job


class QuotaService:
    """Implements the RPCs that manage per-prefix quotas."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def methods(self) -> Methods:
        unary = self._context.unary
        return {
            "/kvstore.v1.Quota/Set": unary(pb.QuotaSetRequest, self.set),
            "/kvstore.v1.Quota/Get": unary(pb.QuotaGetRequest, self.get),
            "/kvstore.v1.Quota/List": unary(pb.QuotaListRequest, self.list),
            "/kvstore.v1.Quota/Remove": unary(pb.QuotaRemoveRequest, self.remove),
        }

    def set(self, call: UnaryCall, request: pb.QuotaSetRequest) -> None:
        """Sets a quota. The usage under a new quota's prefix is counted before proposing, because counting it while the
        command is applied would block other writes."""
        context, machine = self._context, self._context.machine
        check_prefix(request.prefix)
        context.require_feature_version(REQUIRED_VERSIONS[Kind.QUOTA_SET])
        if context.auth.enabled:
            context.guard.check_root(call)
        request.DiscardUnknownFields()  # a client must not supply the precomputed count

        def prepare() -> Job[Prepared]:
            payload = request.SerializeToString()
            if machine.quotas.get(request.prefix) is None:
                payload += (yield from count(machine.keyspace, request.prefix)).SerializeToString()
            return Prepared(payload, [], 0)

        context.writes.submit(call, Kind.QUOTA_SET, b"", Reply(context, call), prepare=prepare)

    def remove(self, call: UnaryCall, request: pb.QuotaRemoveRequest) -> None:
        context = self._context
        context.require_feature_version(REQUIRED_VERSIONS[Kind.QUOTA_REMOVE])
        context.writes.submit(call, Kind.QUOTA_REMOVE, request.SerializeToString(), Reply(context, call))

    def get(self, call: UnaryCall, request: pb.QuotaGetRequest) -> None:
        context = self._context

        def answer() -> None:
            context.guard.check(call, request)
            quota = context.machine.quotas.get(request.prefix)
            if quota is None:
                raise errors.QuotaNotFound
            context.reply(call, pb.QuotaGetResponse(quota=quota.message()))

        context.read(call, answer)

    def list(self, call: UnaryCall, request: pb.QuotaListRequest) -> None:
        context = self._context

        def answer() -> None:
            quotas = context.machine.quotas.all()
            if context.auth.enabled:
                access = context.guard.access(context.guard.identity(call))
                quotas = [
                    quota
                    for quota in quotas
                    if access.is_root or access.reads.cover(*prefix_range(quota.prefix))
                ]
            context.reply(call, pb.QuotaListResponse(quotas=[quota.message() for quota in quotas]))

        context.read(call, answer)
