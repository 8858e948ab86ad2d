"""Generated from kvstore/pb/v3lockpb.proto by `make proto`. Do not edit."""

from kvstore.pb import etcdserverpb_pb2 as kvstore_dot_pb_dot_etcdserverpb__pb2
from kvstore.shared.proto_pool import define as _define

_define(b'\n\x19kvstore/pb/v3lockpb.proto\x12\x08v3lockpb\x1a\x1dkvstore/pb/etcdserverpb.proto\"*\n\x0bLockRequest\x12\x0c\n\x04name\x18\x01 \x01(\x0c\x12\r\n\x05lease\x18\x02 \x01(\x03\"I\n\x0cLockResponse\x12,\n\x06header\x18\x01 \x01(\x0b\x32\x1c.etcdserverpb.ResponseHeader\x12\x0b\n\x03key\x18\x02 \x01(\x0c\"\x1c\n\rUnlockRequest\x12\x0b\n\x03key\x18\x01 \x01(\x0c\">\n\x0eUnlockResponse\x12,\n\x06header\x18\x01 \x01(\x0b\x32\x1c.etcdserverpb.ResponseHeader2z\n\x04Lock\x12\x35\n\x04Lock\x12\x15.v3lockpb.LockRequest\x1a\x16.v3lockpb.LockResponse\x12;\n\x06Unlock\x12\x17.v3lockpb.UnlockRequest\x1a\x18.v3lockpb.UnlockResponseb\x06proto3', globals(), kvstore_dot_pb_dot_etcdserverpb__pb2)
