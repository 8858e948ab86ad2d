from kvstore.pb import etcdserverpb_pb2 as _etcdserverpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClientsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClientsResponse(_message.Message):
    __slots__ = ("header", "clients")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    header: _etcdserverpb_pb2.ResponseHeader
    clients: _containers.RepeatedCompositeFieldContainer[ClientUsage]
    def __init__(self, header: _Optional[_Union[_etcdserverpb_pb2.ResponseHeader, _Mapping]] = ..., clients: _Optional[_Iterable[_Union[ClientUsage, _Mapping]]] = ...) -> None: ...

class ClientUsage(_message.Message):
    __slots__ = ("address", "user", "calls", "cpu_s", "received_bytes", "sent_bytes")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    CPU_S_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    address: str
    user: str
    calls: float
    cpu_s: float
    received_bytes: float
    sent_bytes: float
    def __init__(self, address: _Optional[str] = ..., user: _Optional[str] = ..., calls: _Optional[float] = ..., cpu_s: _Optional[float] = ..., received_bytes: _Optional[float] = ..., sent_bytes: _Optional[float] = ...) -> None: ...

class OverviewRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class OverviewResponse(_message.Message):
    __slots__ = ("header", "leader", "members", "alarms", "routed", "host_problems")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    ROUTED_FIELD_NUMBER: _ClassVar[int]
    HOST_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    header: _etcdserverpb_pb2.ResponseHeader
    leader: int
    members: _containers.RepeatedCompositeFieldContainer[MemberOverview]
    alarms: _containers.RepeatedCompositeFieldContainer[_etcdserverpb_pb2.AlarmMember]
    routed: _containers.RepeatedCompositeFieldContainer[RoutedInstance]
    host_problems: _containers.RepeatedCompositeFieldContainer[HostProblem]
    def __init__(self, header: _Optional[_Union[_etcdserverpb_pb2.ResponseHeader, _Mapping]] = ..., leader: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MemberOverview, _Mapping]]] = ..., alarms: _Optional[_Iterable[_Union[_etcdserverpb_pb2.AlarmMember, _Mapping]]] = ..., routed: _Optional[_Iterable[_Union[RoutedInstance, _Mapping]]] = ..., host_problems: _Optional[_Iterable[_Union[HostProblem, _Mapping]]] = ...) -> None: ...

class HostProblem(_message.Message):
    __slots__ = ("id", "name", "condition", "detail")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    condition: str
    detail: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., condition: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class MemberOverview(_message.Message):
    __slots__ = ("id", "name", "client_urls", "is_learner", "is_reached", "version", "uptime_s", "applied", "commit", "revision", "db_bytes", "db_used_bytes", "quota_bytes", "disk_bytes", "disk_free_bytes", "round_trips", "samples", "database_replaced_s", "certificates")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URLS_FIELD_NUMBER: _ClassVar[int]
    IS_LEARNER_FIELD_NUMBER: _ClassVar[int]
    IS_REACHED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DB_BYTES_FIELD_NUMBER: _ClassVar[int]
    DB_USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIPS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    DATABASE_REPLACED_S_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    client_urls: _containers.RepeatedScalarFieldContainer[str]
    is_learner: bool
    is_reached: bool
    version: str
    uptime_s: int
    applied: float
    commit: float
    revision: float
    db_bytes: float
    db_used_bytes: float
    quota_bytes: float
    disk_bytes: float
    disk_free_bytes: float
    round_trips: _containers.RepeatedCompositeFieldContainer[RoundTrip]
    samples: Samples
    database_replaced_s: float
    certificates: _containers.RepeatedCompositeFieldContainer[CertificateExpiry]
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., client_urls: _Optional[_Iterable[str]] = ..., is_learner: _Optional[bool] = ..., is_reached: _Optional[bool] = ..., version: _Optional[str] = ..., uptime_s: _Optional[int] = ..., applied: _Optional[float] = ..., commit: _Optional[float] = ..., revision: _Optional[float] = ..., db_bytes: _Optional[float] = ..., db_used_bytes: _Optional[float] = ..., quota_bytes: _Optional[float] = ..., disk_bytes: _Optional[float] = ..., disk_free_bytes: _Optional[float] = ..., round_trips: _Optional[_Iterable[_Union[RoundTrip, _Mapping]]] = ..., samples: _Optional[_Union[Samples, _Mapping]] = ..., database_replaced_s: _Optional[float] = ..., certificates: _Optional[_Iterable[_Union[CertificateExpiry, _Mapping]]] = ...) -> None: ...

class CertificateExpiry(_message.Message):
    __slots__ = ("side", "kind", "file", "common_name", "not_after_s")
    SIDE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    COMMON_NAME_FIELD_NUMBER: _ClassVar[int]
    NOT_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    side: str
    kind: str
    file: str
    common_name: str
    not_after_s: float
    def __init__(self, side: _Optional[str] = ..., kind: _Optional[str] = ..., file: _Optional[str] = ..., common_name: _Optional[str] = ..., not_after_s: _Optional[float] = ...) -> None: ...

class RoundTrip(_message.Message):
    __slots__ = ("to", "ms")
    TO_FIELD_NUMBER: _ClassVar[int]
    MS_FIELD_NUMBER: _ClassVar[int]
    to: int
    ms: float
    def __init__(self, to: _Optional[int] = ..., ms: _Optional[float] = ...) -> None: ...

class Samples(_message.Message):
    __slots__ = ("at", "writes", "reads", "call_ms", "call_p99_ms", "sync_ms", "sync_p99_ms", "revision")
    AT_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    CALL_MS_FIELD_NUMBER: _ClassVar[int]
    CALL_P99_MS_FIELD_NUMBER: _ClassVar[int]
    SYNC_MS_FIELD_NUMBER: _ClassVar[int]
    SYNC_P99_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    at: _containers.RepeatedScalarFieldContainer[int]
    writes: _containers.RepeatedScalarFieldContainer[float]
    reads: _containers.RepeatedScalarFieldContainer[float]
    call_ms: _containers.RepeatedScalarFieldContainer[float]
    call_p99_ms: _containers.RepeatedScalarFieldContainer[float]
    sync_ms: _containers.RepeatedScalarFieldContainer[float]
    sync_p99_ms: _containers.RepeatedScalarFieldContainer[float]
    revision: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, at: _Optional[_Iterable[int]] = ..., writes: _Optional[_Iterable[float]] = ..., reads: _Optional[_Iterable[float]] = ..., call_ms: _Optional[_Iterable[float]] = ..., call_p99_ms: _Optional[_Iterable[float]] = ..., sync_ms: _Optional[_Iterable[float]] = ..., sync_p99_ms: _Optional[_Iterable[float]] = ..., revision: _Optional[_Iterable[float]] = ...) -> None: ...

class RoutedInstance(_message.Message):
    __slots__ = ("key", "since_ms", "after_ms", "routers")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    ROUTERS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    since_ms: int
    after_ms: float
    routers: int
    def __init__(self, key: _Optional[bytes] = ..., since_ms: _Optional[int] = ..., after_ms: _Optional[float] = ..., routers: _Optional[int] = ...) -> None: ...

class RoutedRequest(_message.Message):
    __slots__ = ("router", "instances")
    ROUTER_FIELD_NUMBER: _ClassVar[int]
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    router: str
    instances: _containers.RepeatedCompositeFieldContainer[RoutedInstance]
    def __init__(self, router: _Optional[str] = ..., instances: _Optional[_Iterable[_Union[RoutedInstance, _Mapping]]] = ...) -> None: ...

class RoutedResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _etcdserverpb_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_etcdserverpb_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...
