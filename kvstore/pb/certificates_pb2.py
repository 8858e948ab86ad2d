"""Generated from kvstore/pb/certificates.proto by `make proto`. Do not edit."""

from kvstore.pb import etcdserverpb_pb2 as kvstore_dot_pb_dot_etcdserverpb__pb2
from kvstore.shared.proto_pool import define as _define

_define(b'\n\x1dkvstore/pb/certificates.proto\x12\nkvstore.v1\x1a\x1dkvstore/pb/etcdserverpb.proto\"\x1b\n\x19\x43\x65rtificatesStatusRequest\"\x9b\x01\n\x1a\x43\x65rtificatesStatusResponse\x12,\n\x06header\x18\x01 \x01(\x0b\x32\x1c.etcdserverpb.ResponseHeader\x12\"\n\x05sides\x18\x02 \x03(\x0b\x32\x13.kvstore.v1.TlsSide\x12+\n\x0brevocations\x18\x03 \x03(\x0b\x32\x16.kvstore.v1.Revocation\"T\n\x07TlsSide\x12\x0c\n\x04side\x18\x01 \x01(\t\x12\x14\n\x0c\x63\x65rtificates\x18\x02 \x03(\x0c\x12\x0f\n\x07trusted\x18\x03 \x03(\x0c\x12\x14\n\x0creload_error\x18\x04 \x01(\t\"4\n\nRevocation\x12\x0e\n\x06holder\x18\x01 \x01(\t\x12\x16\n\x0eissued_until_s\x18\x02 \x01(\x03\x32i\n\x0c\x43\x65rtificates\x12Y\n\x06Status\x12%.kvstore.v1.CertificatesStatusRequest\x1a&.kvstore.v1.CertificatesStatusResponse\"\x00\x62\x06proto3', globals(), kvstore_dot_pb_dot_etcdserverpb__pb2)
