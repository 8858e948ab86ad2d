from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class DescribeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeResponse(_message.Message):
    __slots__ = ("cluster_uid", "generation", "member_id", "time_ms")
    CLUSTER_UID_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    cluster_uid: str
    generation: int
    member_id: int
    time_ms: int
    def __init__(self, cluster_uid: _Optional[str] = ..., generation: _Optional[int] = ..., member_id: _Optional[int] = ..., time_ms: _Optional[int] = ...) -> None: ...

class EnrollRequest(_message.Message):
    __slots__ = ("application", "id_key", "signature", "knows_removal_status")
    APPLICATION_FIELD_NUMBER: _ClassVar[int]
    ID_KEY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    KNOWS_REMOVAL_STATUS_FIELD_NUMBER: _ClassVar[int]
    application: bytes
    id_key: bytes
    signature: bytes
    knows_removal_status: bool
    def __init__(self, application: _Optional[bytes] = ..., id_key: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., knows_removal_status: _Optional[bool] = ...) -> None: ...

class HostApplication(_message.Message):
    __slots__ = ("name", "address", "public_keys", "client_port", "peer_port", "has_member_data", "held")
    class PublicKeysEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_KEYS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_PORT_FIELD_NUMBER: _ClassVar[int]
    PEER_PORT_FIELD_NUMBER: _ClassVar[int]
    HAS_MEMBER_DATA_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    public_keys: _containers.ScalarMap[str, bytes]
    client_port: int
    peer_port: int
    has_member_data: bool
    held: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., public_keys: _Optional[_Mapping[str, bytes]] = ..., client_port: _Optional[int] = ..., peer_port: _Optional[int] = ..., has_member_data: _Optional[bool] = ..., held: _Optional[_Iterable[str]] = ...) -> None: ...

class EnrollResponse(_message.Message):
    __slots__ = ("host_id", "name", "role", "cluster_uid", "generation", "certificates", "trusted", "issuer", "proxy_secret", "endpoints", "settings", "cluster_secret", "member_settings", "archive_settings", "member_id")
    class CertificatesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class MemberSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class ArchiveSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    HOST_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_UID_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    TRUSTED_FIELD_NUMBER: _ClassVar[int]
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    PROXY_SECRET_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_SECRET_FIELD_NUMBER: _ClassVar[int]
    MEMBER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    host_id: str
    name: str
    role: str
    cluster_uid: str
    generation: int
    certificates: _containers.ScalarMap[str, str]
    trusted: str
    issuer: str
    proxy_secret: str
    endpoints: _containers.RepeatedScalarFieldContainer[str]
    settings: _containers.ScalarMap[str, str]
    cluster_secret: str
    member_settings: _containers.ScalarMap[str, str]
    archive_settings: _containers.ScalarMap[str, str]
    member_id: int
    def __init__(self, host_id: _Optional[str] = ..., name: _Optional[str] = ..., role: _Optional[str] = ..., cluster_uid: _Optional[str] = ..., generation: _Optional[int] = ..., certificates: _Optional[_Mapping[str, str]] = ..., trusted: _Optional[str] = ..., issuer: _Optional[str] = ..., proxy_secret: _Optional[str] = ..., endpoints: _Optional[_Iterable[str]] = ..., settings: _Optional[_Mapping[str, str]] = ..., cluster_secret: _Optional[str] = ..., member_settings: _Optional[_Mapping[str, str]] = ..., archive_settings: _Optional[_Mapping[str, str]] = ..., member_id: _Optional[int] = ...) -> None: ...
