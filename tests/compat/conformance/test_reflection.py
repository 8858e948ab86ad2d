"""Uses grpcio to test compression and gRPC reflection. A reflection client needs none of this project's protos."""

import subprocess
import sys

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.quota_pb2 import QuotaSetRequest
from tools.launcher.cluster import running_cluster

# This client runs in a separate process, because its generated modules declare the same protobuf names as kvstore's.
CLIENT = """
import sys
import grpc
from google.protobuf import descriptor_pool, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

assert not any(name.startswith("kvstore") for name in sys.modules)
channel = grpc.insecure_channel(sys.argv[1])
database = ProtoReflectionDescriptorDatabase(channel)
print(*sorted(database.get_services()))
pool = descriptor_pool.DescriptorPool(database)
kv = pool.FindServiceByName("etcdserverpb.KV")

def call(name, **fields):
    method = kv.FindMethodByName(name)
    request = message_factory.GetMessageClass(method.input_type)(**fields)
    reply = message_factory.GetMessageClass(method.output_type)
    path = f"/{kv.full_name}/{name}"
    return channel.unary_unary(path, type(request).SerializeToString, reply.FromString)(request)

call("Put", key=b"foo", value=b"bar")
print(call("Range", key=b"foo").kvs[0].value.decode())
for service in database.get_services():
    pool.FindServiceByName(service)
"""


def test_client_without_protobuf_files():
    with running_cluster("kvstore") as cluster:
        result = subprocess.run(
            [sys.executable, "-c", CLIENT, cluster.endpoints[0]],
            capture_output=True,
            text=True,
            timeout=30,
            cwd="/",
        )
    assert result.returncode == 0, result.stderr
    services, value = result.stdout.splitlines()
    assert {"etcdserverpb.KV", "etcdserverpb.Watch", "grpc.health.v1.Health"} <= set(services.split())
    assert {"grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"} <= set(
        services.split()
    )
    assert value == "bar"


def test_compressed_requests_and_non_ascii_error_messages():
    prefix = "100 % ü → ".encode()
    with running_cluster("kvstore") as cluster:
        calls = cluster.members[0].calls
        put, request = calls.method("unary_unary", "KV/Put"), pb.PutRequest(key=b"k", value=b"me " * 100_000)
        assert put(request, compression=grpc.Compression.Gzip, timeout=10).header.revision == 2
        assert calls.range(b"k").kvs[0].value == request.value
        with pytest.raises(grpc.RpcError) as refusal:
            put(request, compression=grpc.Compression.Deflate, timeout=10)
        assert refusal.value.code() == grpc.StatusCode.UNIMPLEMENTED
        calls("/kvstore.v1.Quota/Set", QuotaSetRequest(prefix=prefix, keys_max=1))
        calls.put(prefix)
        with pytest.raises(grpc.RpcError) as refusal:
            calls.put(prefix + b"more")
        assert prefix.decode() in refusal.value.details()
