"""grpc.health.v1.Health: reports that the process is serving. For cluster health, see /health and Status."""

from kvstore.member.api.guard import decoded
from kvstore.member.api.server_stream import ServerStream
from kvstore.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvstore.rpc import Methods, Status, StreamMethod, UnaryCall, UnaryMethod

_SERVING = HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString()
_UNKNOWN = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN).SerializeToString()


class HealthService:
    def methods(self) -> Methods:
        return {
            "/grpc.health.v1.Health/Check": UnaryMethod(self.check),
            "/grpc.health.v1.Health/Watch": StreamMethod(HealthWatch),
        }

    def check(self, call: UnaryCall, data: bytes) -> None:
        if decoded(HealthCheckRequest, data).service:
            call.fail(Status.NOT_FOUND, "unknown service")
        else:
            call.reply(_SERVING)


class HealthWatch(ServerStream[HealthCheckRequest]):
    """Sends one reply and stays open, because the status does not change while the server runs."""

    kind = HealthCheckRequest

    def begin(self, request: HealthCheckRequest) -> None:
        self._call.send(_UNKNOWN if request.service else _SERVING)
