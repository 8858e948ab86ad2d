"""Generated from kvstore/pb/reflection_v1alpha.proto by `make proto`. Do not edit."""

from kvstore.pb import reflection_pb2 as kvstore_dot_pb_dot_reflection__pb2
from kvstore.shared.proto_pool import define as _define

_define(b'\n#kvstore/pb/reflection_v1alpha.proto\x12\x17grpc.reflection.v1alpha\x1a\x1bkvstore/pb/reflection.proto2\x89\x01\n\x10ServerReflection\x12u\n\x14ServerReflectionInfo\x12+.grpc.reflection.v1.ServerReflectionRequest\x1a,.grpc.reflection.v1.ServerReflectionResponse(\x01\x30\x01\x62\x06proto3', globals(), kvstore_dot_pb_dot_reflection__pb2)
