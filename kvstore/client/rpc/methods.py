"""Every remote method the client calls: its path and the types of its messages."""

from typing import NamedTuple

from google.protobuf.message import DecodeError, Message

from kvstore.client import errors
from kvstore.pb import changes_pb2 as changes
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb import quota_pb2 as quota
from kvstore.pb import readiness_pb2 as readiness
from kvstore.pb.certificates_pb2 import CertificatesStatusRequest, CertificatesStatusResponse
from kvstore.pb.overview_pb2 import ClientsRequest, ClientsResponse
from kvstore.pb.readiness_pb2 import AnnounceRequest, AnnounceResponse, Hint, HintsRequest
from kvstore.rpc import Status


class Method[Request: Message, Response: Message](NamedTuple):
    path: str
    request: type[Request]
    response: type[Response]

    def decode(self, payload: bytes, *, write: bool) -> Response:
        """Parses a response. Raises ClientError if it is malformed, or OutcomeUnknown if the request was a write."""
        try:
            return self.response.FromString(payload)
        except DecodeError as error:
            kind = errors.OutcomeUnknown if write else errors.ClientError
            raise kind(f"cannot decode the response: {error}", code=Status.INTERNAL) from None


def etcd[Request: Message, Response: Message](
    name: str, request: type[Request], response: type[Response]
) -> Method[Request, Response]:
    return Method(f"/etcdserverpb.{name}", request, response)


RANGE = etcd("KV/Range", pb.RangeRequest, pb.RangeResponse)
RANGE_STREAM = etcd("KV/RangeStream", pb.RangeRequest, pb.RangeStreamResponse)
PUT = etcd("KV/Put", pb.PutRequest, pb.PutResponse)
DELETE_RANGE = etcd("KV/DeleteRange", pb.DeleteRangeRequest, pb.DeleteRangeResponse)
TXN = etcd("KV/Txn", pb.TxnRequest, pb.TxnResponse)
COMPACT = etcd("KV/Compact", pb.CompactionRequest, pb.CompactionResponse)
WATCH = etcd("Watch/Watch", pb.WatchRequest, pb.WatchResponse)
LEASE_GRANT = etcd("Lease/LeaseGrant", pb.LeaseGrantRequest, pb.LeaseGrantResponse)
LEASE_REVOKE = etcd("Lease/LeaseRevoke", pb.LeaseRevokeRequest, pb.LeaseRevokeResponse)
LEASE_KEEP_ALIVE = etcd("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse)
LEASE_TIME_TO_LIVE = etcd("Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest, pb.LeaseTimeToLiveResponse)
LEASE_LEASES = etcd("Lease/LeaseLeases", pb.LeaseLeasesRequest, pb.LeaseLeasesResponse)
MEMBER_LIST = etcd("Cluster/MemberList", pb.MemberListRequest, pb.MemberListResponse)
MEMBER_ADD = etcd("Cluster/MemberAdd", pb.MemberAddRequest, pb.MemberAddResponse)
OWN_MEMBER_ADD = Method("/kvstore.Cluster/MemberAdd", pb.MemberAddRequest, pb.MemberAddResponse)
MEMBER_ADD_READ_ONLY = Method("/kvstore.Cluster/MemberAddReadOnly", pb.MemberAddRequest, pb.MemberAddResponse)
MEMBER_REMOVE = etcd("Cluster/MemberRemove", pb.MemberRemoveRequest, pb.MemberRemoveResponse)
MEMBER_UPDATE = etcd("Cluster/MemberUpdate", pb.MemberUpdateRequest, pb.MemberUpdateResponse)
MEMBER_PROMOTE = etcd("Cluster/MemberPromote", pb.MemberPromoteRequest, pb.MemberPromoteResponse)
MOVE_LEADER = etcd("Maintenance/MoveLeader", pb.MoveLeaderRequest, pb.MoveLeaderResponse)
STATUS = etcd("Maintenance/Status", pb.StatusRequest, pb.StatusResponse)
ALARM = etcd("Maintenance/Alarm", pb.AlarmRequest, pb.AlarmResponse)
CUTOVER = Method("/kvstore.Cluster/Cutover", pb.AlarmRequest, pb.AlarmResponse)
SNAPSHOT = etcd("Maintenance/Snapshot", pb.SnapshotRequest, pb.SnapshotResponse)
HASH_KV = etcd("Maintenance/HashKV", pb.HashKVRequest, pb.HashKVResponse)
ANNOUNCE = Method("/kvstore.v1.Readiness/Announce", AnnounceRequest, AnnounceResponse)
FENCE = Method("/kvstore.v1.Readiness/Fence", readiness.FenceRequest, readiness.FenceResponse)
HINTS = Method("/kvstore.v1.Readiness/Hints", HintsRequest, Hint)
ROUTERS = Method("/kvstore.v1.Readiness/Routers", readiness.RoutersRequest, readiness.RoutersResponse)
CLIENTS = Method("/kvstore.v1.Overview/Clients", ClientsRequest, ClientsResponse)
CHANGES_LIST = Method("/kvstore.v1.Changes/List", changes.ChangesListRequest, changes.ChangesListResponse)
CHANGES_VERSIONS = Method(
    "/kvstore.v1.Changes/Versions", changes.ChangesVersionsRequest, changes.ChangesVersionsResponse
)
CERTIFICATES_STATUS = Method(
    "/kvstore.v1.Certificates/Status", CertificatesStatusRequest, CertificatesStatusResponse
)
QUOTA_SET = Method("/kvstore.v1.Quota/Set", quota.QuotaSetRequest, quota.QuotaSetResponse)
QUOTA_GET = Method("/kvstore.v1.Quota/Get", quota.QuotaGetRequest, quota.QuotaGetResponse)
QUOTA_LIST = Method("/kvstore.v1.Quota/List", quota.QuotaListRequest, quota.QuotaListResponse)
QUOTA_REMOVE = Method("/kvstore.v1.Quota/Remove", quota.QuotaRemoveRequest, quota.QuotaRemoveResponse)
AUTH_ENABLE = etcd("Auth/AuthEnable", pb.AuthEnableRequest, pb.AuthEnableResponse)
AUTH_DISABLE = etcd("Auth/AuthDisable", pb.AuthDisableRequest, pb.AuthDisableResponse)
AUTH_STATUS = etcd("Auth/AuthStatus", pb.AuthStatusRequest, pb.AuthStatusResponse)
AUTHENTICATE = etcd("Auth/Authenticate", pb.AuthenticateRequest, pb.AuthenticateResponse)
USER_ADD = etcd("Auth/UserAdd", pb.AuthUserAddRequest, pb.AuthUserAddResponse)
USER_GET = etcd("Auth/UserGet", pb.AuthUserGetRequest, pb.AuthUserGetResponse)
USER_LIST = etcd("Auth/UserList", pb.AuthUserListRequest, pb.AuthUserListResponse)
USER_DELETE = etcd("Auth/UserDelete", pb.AuthUserDeleteRequest, pb.AuthUserDeleteResponse)
USER_CHANGE_PASSWORD = etcd(
    "Auth/UserChangePassword", pb.AuthUserChangePasswordRequest, pb.AuthUserChangePasswordResponse
)
USER_GRANT_ROLE = etcd("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest, pb.AuthUserGrantRoleResponse)
USER_REVOKE_ROLE = etcd("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest, pb.AuthUserRevokeRoleResponse)
ROLE_ADD = etcd("Auth/RoleAdd", pb.AuthRoleAddRequest, pb.AuthRoleAddResponse)
ROLE_GET = etcd("Auth/RoleGet", pb.AuthRoleGetRequest, pb.AuthRoleGetResponse)
ROLE_LIST = etcd("Auth/RoleList", pb.AuthRoleListRequest, pb.AuthRoleListResponse)
ROLE_DELETE = etcd("Auth/RoleDelete", pb.AuthRoleDeleteRequest, pb.AuthRoleDeleteResponse)
ROLE_GRANT_PERMISSION = etcd(
    "Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest, pb.AuthRoleGrantPermissionResponse
)
ROLE_REVOKE_PERMISSION = etcd(
    "Auth/RoleRevokePermission", pb.AuthRoleRevokePermissionRequest, pb.AuthRoleRevokePermissionResponse
)
DEFRAGMENT = etcd("Maintenance/Defragment", pb.DefragmentRequest, pb.DefragmentResponse)
DOWNGRADE = etcd("Maintenance/Downgrade", pb.DowngradeRequest, pb.DowngradeResponse)
