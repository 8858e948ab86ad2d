"""Generated from kvstore/pb/leasepb.proto by `make proto`. Do not edit."""

from kvstore.shared.proto_pool import define as _define

_define(b'\n\x18kvstore/pb/leasepb.proto\x12\x07leasepb\"H\n\x05Lease\x12\n\n\x02ID\x18\x01 \x01(\x03\x12\x0b\n\x03TTL\x18\x02 \x01(\x03\x12\x14\n\x0cRemainingTTL\x18\x03 \x01(\x03\x12\x10\n\x07kvstore\x18\xe8\x07 \x01(\x0c\x62\x06proto3', globals())
