"""kvctl quota: how limits are parsed, and the output in every format."""

import json

import pytest

from kvstore.cli.commands.quota import limit
from kvstore.cli.failures import CommandFailed
from kvstore.cli.output import printer
from kvstore.pb.quota_pb2 import PrefixQuota, QuotaListResponse

QUOTAS = [
    PrefixQuota(prefix=b"/a/", bytes_max=1 << 20, keys_max=10, qps_max=5, used_bytes=7, used_keys=1),
    PrefixQuota(prefix=b"/b/", keys_max=3),
]


def test_limits_in_bytes_with_units():
    sizes = {"1000": 1000, "10kB": 10_000, "64MiB": 64 << 20, "1G": 10**9, "2 TiB": 2 << 40, "none": 0}
    assert {text: limit("bytes_max", text) for text in sizes} == sizes


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("bytes_max", text) for text in ("", "-1", "0", "64 MiBs", "1.5MiB", "9999999TiB")),
        *(("keys_max", text) for text in ("10k", "0", "many")),
    ],
)
def test_invalid_limits_are_refused(name, text):
    with pytest.raises(CommandFailed, match="none"):
        limit(name, text)


def test_every_format():
    response = QuotaListResponse(quotas=QUOTAS)
    response.header.revision = 4

    def formatted(name):
        return printer(name, hex_strings=False).quotas(response, QUOTAS)

    assert formatted("simple") == (
        b"/a/, bytes 7/1048576, keys 1/10, qps 5\n/b/, bytes 0/-, keys 0/3, qps -\n"
    )
    assert formatted("protobuf") == response.SerializeToString()
    assert json.loads(formatted("json"))["quotas"][1] == {"prefix": "L2Iv", "keys_max": 3}
    assert b'"Prefix" : "/a/"\n"BytesMax" : 1048576\n"KeysMax" : 10\n"QPSMax" : 5\n' in formatted("fields")
    assert b"| PREFIX | BYTES | MAX BYTES | KEYS | MAX KEYS | MAX QPS |" in formatted("table")
