from kvstore.pb import etcdserverpb_pb2 as _etcdserverpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CertificatesStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CertificatesStatusResponse(_message.Message):
    __slots__ = ("header", "sides", "revocations")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SIDES_FIELD_NUMBER: _ClassVar[int]
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    header: _etcdserverpb_pb2.ResponseHeader
    sides: _containers.RepeatedCompositeFieldContainer[TlsSide]
    revocations: _containers.RepeatedCompositeFieldContainer[Revocation]
    def __init__(self, header: _Optional[_Union[_etcdserverpb_pb2.ResponseHeader, _Mapping]] = ..., sides: _Optional[_Iterable[_Union[TlsSide, _Mapping]]] = ..., revocations: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ...) -> None: ...

class TlsSide(_message.Message):
    __slots__ = ("side", "certificates", "trusted", "reload_error")
    SIDE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    TRUSTED_FIELD_NUMBER: _ClassVar[int]
    RELOAD_ERROR_FIELD_NUMBER: _ClassVar[int]
    side: str
    certificates: _containers.RepeatedScalarFieldContainer[bytes]
    trusted: _containers.RepeatedScalarFieldContainer[bytes]
    reload_error: str
    def __init__(self, side: _Optional[str] = ..., certificates: _Optional[_Iterable[bytes]] = ..., trusted: _Optional[_Iterable[bytes]] = ..., reload_error: _Optional[str] = ...) -> None: ...

class Revocation(_message.Message):
    __slots__ = ("holder", "issued_until_s")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    ISSUED_UNTIL_S_FIELD_NUMBER: _ClassVar[int]
    holder: str
    issued_until_s: int
    def __init__(self, holder: _Optional[str] = ..., issued_until_s: _Optional[int] = ...) -> None: ...
