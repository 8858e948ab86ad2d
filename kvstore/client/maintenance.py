"""The client's methods for alarms, disk space and snapshots."""

import os
from dataclasses import dataclass

from kvstore.client import snapshot
from kvstore.client.endpoints import Endpoint, parse_endpoints
from kvstore.client.rpc._hints import takes_seconds
from kvstore.client.rpc._secrets import handles_password
from kvstore.client.rpc.caller import CallerMethods
from kvstore.client.rpc.methods import ALARM, DEFRAGMENT
from kvstore.pb import etcdserverpb_pb2 as pb


@dataclass(frozen=True)
class Alarm:
    """An active alarm. `kind` is "NOSPACE" (the member's data exceeds its quota, so writes are rejected) or
    "CORRUPT"."""

    member_id: int
    kind: str


class MaintenanceMethods(CallerMethods):
    """The maintenance methods of Client."""

    async def alarms(self) -> list[Alarm]:
        """Returns the active alarms of all members."""
        response = await self.caller.read(ALARM, pb.AlarmRequest(action=pb.AlarmRequest.GET))
        return [Alarm(alarm.memberID, pb.AlarmType.Name(alarm.alarm)) for alarm in response.alarms]

    async def alarm_disarm(self, alarm: Alarm) -> None:
        """Disarms an alarm, so that the cluster accepts writes again. Remove its cause first."""
        request = pb.AlarmRequest(
            action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.member_id, alarm=alarm.kind
        )
        await self.caller.write(ALARM, request)

    @handles_password
    @takes_seconds
    async def defragment(self, endpoint: str | None = None, *, timeout_s: float = 60.0) -> None:
        """Returns the free space in one member's database to the file system. `endpoint` selects the member, and
        defaults to the endpoint in use. An etcd member does not respond to requests while it is being defragmented."""
        await self.caller.at(
            self._endpoint_or_current(endpoint), DEFRAGMENT, pb.DefragmentRequest(), timeout_s=timeout_s
        )

    @handles_password
    async def save_snapshot(self, path: str | os.PathLike[str], endpoint: str | None = None) -> int:
        """Saves a snapshot of one member's data to `path`, and returns its size in bytes. The file appears only when it
        is complete. Both `kvctl snapshot restore` and etcd's tools can restore it.

        `endpoint` selects the member. By default, the client uses the first member that has applied every write
        acknowledged so far or, if the cluster has no quorum, the first member that responds. Without `endpoint`, the
        client also tries the next member if the connection is lost."""
        if endpoint:
            return await snapshot.save(self.caller, self._endpoint_or_current(endpoint), os.fspath(path))
        return await snapshot.save_latest(self.caller, os.fspath(path))

    def _endpoint_or_current(self, endpoint: str | None) -> Endpoint:
        return parse_endpoints(endpoint)[0] if endpoint else self.caller.choice.pinned
